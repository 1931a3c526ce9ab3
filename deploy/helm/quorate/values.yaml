# The number of pods. Change it with `helm upgrade`, which first moves the data off surplus pods.
replicas: 3
# The former number of pods, for tools that render the chart without access to the cluster, such as Argo CD. Set it for
# the one upgrade that lowers `replicas`.
scaleDownFrom: 0

# Further pods behind the Service RELEASE-reads. Each has a copy of all keys, and never votes.
readReplicas:
  # The number of these pods. Change it with `helm upgrade`. If you have your own rule for all keys, first add
  # `--forbid use=reads --read-replicas all:use=reads` to it.
  nodes: 0
  # The same as scaleDownFrom above, for `nodes`.
  scaleDownFrom: 0
  # Empty: the same as for the other pods of nodes.
  storage:
    size: ""
    className: ""
  resources: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []

image:
  # The default is in no registry. Build the image with deploy/build, and push it to yours.
  repository: quorate
  # Empty: the version of the chart's application.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The volume of each pod.
storage:
  size: 20Gi
  # Empty: the default class.
  className: ""

# sled or fjall. Empty: a volume keeps its engine, and a new one gets sled.
engine: ""

# A limit on processors delays heartbeats, so there is none. Write the memory limit in Mi or Gi: the cache grows with it.
resources:
  requests:
    cpu: 1
    memory: 1Gi
  limits:
    memory: 1Gi
# The same for the containers of Jobs. Empty: they request 0.1 processors and 128 MiB, and have no limits.
jobResources: {}

# The etcd API on port 2379.
etcd:
  enabled: false
# Keys over HTTP on port 7404.
api:
  enabled: false

tls:
  # generated: Helm creates a CA and certificates for ten years. certManager: cert-manager creates and renews them.
  # existing: you create the Secrets RELEASE-node, RELEASE-user-NAME and, for read replicas, RELEASE-reads-node.
  # none: every client may do everything. The console and the HTTP API accept the names of the Services and pods; add others,
  # such as that of an Ingress, in config.allowed_hosts.
  mode: generated
  # Further DNS names of the nodes, such as that of a load balancer, or *.DOMAIN for tenants of the etcd API. With
  # generated, delete the Secrets RELEASE-node and RELEASE-reads-node before an upgrade that changes them.
  extraNames: []
  # A Secret with a second certificate, for clients: tls.crt, tls.key, and optionally the ca.crt of their certificates.
  external:
    secret: ""
  # The DNS name of node certificates, if all certificates come from a company's CA. Every holder of this name may do
  # everything. Needs the mode existing, or certManager with issuerRef, such as {kind: ClusterIssuer, name: vault}.
  name: ""
  issuerRef: {}
  # The keys that cert-manager creates for nodes and users, as privateKey of a Certificate. The default is ECDSA. A default
  # role of Vault needs {algorithm: RSA, size: 2048}.
  privateKey: {}
  # A ConfigMap with the CAs that nodes, Jobs and Prometheus trust instead of ca.crt in their Secrets, and the key of that
  # file. Needs the mode certManager or existing. Without tls.name, these CAs must belong to this cluster alone.
  caConfigMap:
    name: ""
    key: ca.crt

# With users, certificates without a user are refused. The first user therefore restarts the pods.
# Each user gets a role with its name, and a client certificate in the Secret RELEASE-user-NAME. The fields are the options
# of `quorate role set`: one of prefix, keyspace and allKeys; read; write; level.
#   orders: {prefix: orders/, read: true, write: true}
# With the field certificate, the user lists that name and gets no Secret.
#   shop: {prefix: shop/, read: true, certificate: "external:spiffe://example.com/shop"}
users: {}
# Keep accepting certificates without a user, with all keys, although the cluster has users. It does not open a cluster that
# refuses them already.
acceptCertified: false

# All nodes, also those with read replicas, log the writes that they receive for keys with these prefixes. A prefix cannot
# contain a comma. ["*"]: all keys.
auditWrites: []

backup:
  # A Deployment with `quorate backup run`.
  run:
    enabled: false
    # The interval of full backups.
    every: 24h
    # The interval of incremental backups: at most 8m, or never.
    changesEvery: 5m
    # How long backups are kept, such as 14d. Empty: no finished backup is deleted.
    keep: ""
    # How often a backup is restored into a temporary node and compared: hourly, daily, weekly, never, or a time.
    prove: daily
    # The volume of that node, which is deleted with the pod. It needs three times the size of all keys and values, plus
    # 1 GiB. Empty: the same as in `storage`, so it is encrypted if the volumes of the nodes are.
    proveStorage:
      size: ""
      className: ""
    # Further options, such as --rate=32MiB or --unencrypted.
    options: []
    # Empty: the pod requests 0.1 processors and 512 MiB. Its limit is 2 GiB, which a proof with much data needs.
    resources: {}
  # Where the backups are: the name of an existing PersistentVolumeClaim, or s3://BUCKET/PATH.
  claim: ""
  bucket: ""
  # The region of the bucket. It replaces AWS_REGION, which EKS otherwise sets to the region of the cluster.
  region: ""
  # A Secret with variables for the bucket, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # An existing ServiceAccount for backups and restores, to use its role at AWS in place of keys.
  serviceAccount: ""
  # A Secret with the file of `quorate backup new-key` under the name backup.keys. Empty: backups are not encrypted.
  keySecret: ""
  # Options of `quorate restore` in the suspended CronJob RELEASE-restore, such as --from-cluster=ID.
  restoreOptions: []

  # CronJobs in place of `run`. They prove no backup. The remaining values apply only to them.
  enabled: false
  schedule: "0 2 * * *"
  # Empty: no incremental backups. They must be less than 9 minutes apart.
  incrementalSchedule: ""
  # The number of full backups to keep.
  keep: 14
  # With monitoring.rules: the age of the last full backup that raises an alert.
  alertAfterHours: 26

monitoring:
  # For the Prometheus Operator.
  serviceMonitor: false
  rules: false
  # A ConfigMap with the label grafana_dashboard.
  dashboard: false
  # Labels by which your Prometheus selects these objects.
  labels: {}

# Accept connections to the node port only from the pods of this release.
networkPolicy:
  enabled: false

clusterDomain: cluster.local
# Listen on IPv6 addresses.
ipv6: false
# Let OpenShift assign the user and group of the pods. Otherwise both are 65532.
openShift: false

# How long a pod is ready before an upgrade stops the next one. Clients need this time to learn its new address.
# Kubernetes ignores it in upgrades before release 1.34.
minReadySeconds: 30
# Turn it off only for experiments: the loss of one machine can then lose data.
onePodPerMachine: true
# These also apply to the pods of Jobs and of backups.
nodeSelector: {}
tolerations: []
# These apply only to the pods of nodes. Without constraints, the pods are spread over zones where possible.
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}

# Further options of `quorate serve`, with the keys of its configuration file.
#   log_slow_requests: 100ms
config: {}
