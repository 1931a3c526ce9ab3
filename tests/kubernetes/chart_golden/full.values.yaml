# All optional objects, while the cluster shrinks.
replicas: 5
scaleDownFrom: 7
image: {repository: registry.example.org/quorate, tag: "2", pullSecrets: [registry]}
storage: {size: 1Ti, className: fast}
engine: fjall
resources: {requests: {memory: 6Gi}, limits: {memory: 6Gi}}
jobResources: {limits: {cpu: 1, memory: 512Mi}}
etcd: {enabled: true}
api: {enabled: true}
tls: {mode: certManager, extraNames: ["*.etcd.example.org"]}
users:
  orders: {prefix: "orders/$(ID)", read: true, write: true}
auditWrites: [config/, "orders/$(ID)"]
backup:
  enabled: true
  bucket: s3://backups/quorate
  region: eu-west-1
  envSecret: bucket
  serviceAccount: backup-role
  incrementalSchedule: "* * * * *"
  restoreOptions: [--prefix=orders/]
monitoring: {serviceMonitor: true, rules: true, dashboard: true, labels: {release: prometheus}}
networkPolicy: {enabled: true}
clusterDomain: example.org
ipv6: true
openShift: true
nodeSelector: {disk: ssd}
tolerations: [{key: storage, operator: Exists}]
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: batch}}}
priorityClassName: high
podAnnotations: {example.org/owner: storage}
config: {log_entries_kept: 2000000, shutdown_delay: 10s, rewrite_engine: false, labels: disk=ssd}
