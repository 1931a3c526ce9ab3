# One pod without TLS, and backups in a claim.
replicas: 1
onePodPerMachine: false
tls: {mode: none}
backup: {enabled: true, claim: backups}
monitoring: {serviceMonitor: true}
