# Encrypted and proved backups, with their monitoring.
replicas: 1
storage: {className: encrypted}
tls: {mode: existing}
backup:
  claim: backups
  keySecret: backup-keys
  run: {enabled: true, every: 6h, keep: 14d, proveStorage: {size: 50Gi}, options: [--rate=32MiB]}
monitoring: {serviceMonitor: true, rules: true, labels: {release: prometheus}}
networkPolicy: {enabled: true}
