# Read replicas on machines of their own. Their number falls while that of the voters stays.
readReplicas:
  nodes: 2
  scaleDownFrom: 4
  storage: {size: 100Gi}
  resources: {limits: {memory: 6Gi}}
  nodeSelector: {pool: reports}
storage: {className: fast}
nodeSelector: {disk: ssd}
tolerations: [{key: storage, operator: Exists}]
tls: {mode: certManager}
monitoring: {serviceMonitor: true}
networkPolicy: {enabled: true}
config: {labels: team=shop}
