---
# Source: quorate/templates/network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "db"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "db"
      app.kubernetes.io/component: node
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: "db"
              app.kubernetes.io/component: node
      ports:
        - port: 7401
    - ports:
        - port: 7402
        - port: 7404
        - port: 7400
        - port: 2379
---
# Source: quorate/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "db"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "db"
      app.kubernetes.io/component: node
---
# Source: quorate/templates/dashboard.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: "db-dashboard"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    grafana_dashboard: "1"
    release: prometheus
data:
  quorate.json: ...
---
# Source: quorate/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: "db"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/component: node
  ports:
    - {name: api, port: 7404, targetPort: api}
    - {name: client, port: 7400, targetPort: client}
    - {name: etcd, port: 2379, targetPort: etcd}
---
# Source: quorate/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: "db-nodes"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/component: node
  ports:
    - {name: node, port: 7401, targetPort: node}
    - {name: http, port: 7402, targetPort: http}
    - {name: api, port: 7404, targetPort: api}
    - {name: client, port: 7400, targetPort: client}
    - {name: etcd, port: 2379, targetPort: etcd}
---
# Source: quorate/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "db"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
  annotations:
    quorate/marks-users: "true"
spec:
  replicas: 5
  serviceName: db-nodes
  podManagementPolicy: Parallel
  minReadySeconds: 30
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: db
      app.kubernetes.io/name: quorate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "db"
        app.kubernetes.io/component: node
      annotations:
        example.org/owner: storage
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets:
        - name: "registry"
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
      terminationGracePeriodSeconds: 60
      priorityClassName: "high"
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app: batch
            topologyKey: kubernetes.io/hostname
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: node
                app.kubernetes.io/instance: db
                app.kubernetes.io/name: quorate
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              app.kubernetes.io/component: node
              app.kubernetes.io/instance: db
              app.kubernetes.io/name: quorate
          maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: quorate
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - serve
            - "--advertise-client=$(POD).db-nodes.shop.svc.example.org:7400"
            - "--advertise-etcd=$(POD).db-nodes.shop.svc.example.org:2379"
            - "--advertise-node=$(POD).db-nodes.shop.svc.example.org:7401"
            - "--audit-writes=config/,orders/$$(ID)"
            - "--auto-join=true"
            - "--cache-bytes=1088MiB"
            - "--data-dir=/data"
            - "--engine=fjall"
            - "--initial-cluster=db-0=db-0.db-nodes.shop.svc.example.org:7401,db-1=db-1.db-nodes.shop.svc.example.org:7401,db-2=db-2.db-nodes.shop.svc.example.org:7401"
            - "--initial-cluster-token=shop.db"
            - "--join=db-nodes.shop.svc.example.org:7401"
            - "--labels=zone=$(ZONE),disk=ssd"
            - "--listen-api=[::]:7404"
            - "--listen-client=[::]:7400"
            - "--listen-etcd=[::]:2379"
            - "--listen-http=[::]:7402"
            - "--listen-node=[::]:7401"
            - "--log-entries-kept=2000000"
            - "--name=$(POD)"
            - "--rewrite-engine=false"
            - "--shutdown-delay=10s"
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            - {name: TMPDIR, value: /data}
            - {name: QUORATE_TLS_DIR, value: /tls}
            - {name: QUORATE_REQUIRE_USERS, value: "true"}
          ports:
            - {name: node, containerPort: 7401}
            - {name: http, containerPort: 7402}
            - {name: api, containerPort: 7404}
            - {name: client, containerPort: 7400}
            - {name: etcd, containerPort: 2379}
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            limits:
              memory: 6Gi
            requests:
              cpu: 1
              memory: 6Gi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: db-node, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: "fast"
        resources:
          requests: {storage: "1Ti"}
---
# Source: quorate/templates/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "db-backup"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      template:
        metadata:
          labels:
            app.kubernetes.io/name: quorate
            app.kubernetes.io/instance: "db"
            app.kubernetes.io/managed-by: Helm
            app.kubernetes.io/component: job
        spec:
          restartPolicy: Never
          serviceAccountName: "backup-role"
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          imagePullSecrets:
            - name: "registry"
          nodeSelector:
            disk: ssd
          tolerations:
            - key: storage
              operator: Exists
          initContainers:
            - name: create
              args: ["backup","create","s3://backups/quorate"]
              image: "registry.example.org/quorate:2"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                limits:
                  cpu: 1
                  memory: 512Mi
              env:
                - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
                - {name: QUORATE_TLS_DIR, value: /tls}
                - {name: AWS_REGION, value: "eu-west-1"}
              envFrom:
                - secretRef: {name: "bucket"}
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
          containers:
            - name: prune
              args: ["backup","prune","s3://backups/quorate","--keep=14"]
              image: "registry.example.org/quorate:2"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                limits:
                  cpu: 1
                  memory: 512Mi
              env:
                - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
                - {name: QUORATE_TLS_DIR, value: /tls}
                - {name: AWS_REGION, value: "eu-west-1"}
              envFrom:
                - secretRef: {name: "bucket"}
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
          volumes:
            - name: tls
              secret: {secretName: db-user-backup, defaultMode: 288}
---
# Source: quorate/templates/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "db-incremental"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      template:
        metadata:
          labels:
            app.kubernetes.io/name: quorate
            app.kubernetes.io/instance: "db"
            app.kubernetes.io/managed-by: Helm
            app.kubernetes.io/component: job
        spec:
          restartPolicy: Never
          serviceAccountName: "backup-role"
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          imagePullSecrets:
            - name: "registry"
          nodeSelector:
            disk: ssd
          tolerations:
            - key: storage
              operator: Exists
          containers:
            - name: create
              args: ["backup","create","s3://backups/quorate","--incremental"]
              image: "registry.example.org/quorate:2"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                limits:
                  cpu: 1
                  memory: 512Mi
              env:
                - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
                - {name: QUORATE_TLS_DIR, value: /tls}
                - {name: AWS_REGION, value: "eu-west-1"}
              envFrom:
                - secretRef: {name: "bucket"}
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
          volumes:
            - name: tls
              secret: {secretName: db-user-backup, defaultMode: 288}
---
# Source: quorate/templates/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: "db-restore"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  schedule: "0 0 31 2 *"
  suspend: true
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        metadata:
          labels:
            app.kubernetes.io/name: quorate
            app.kubernetes.io/instance: "db"
            app.kubernetes.io/managed-by: Helm
            app.kubernetes.io/component: job
        spec:
          restartPolicy: Never
          serviceAccountName: "backup-role"
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          imagePullSecrets:
            - name: "registry"
          nodeSelector:
            disk: ssd
          tolerations:
            - key: storage
              operator: Exists
          containers:
            - name: restore
              args: ["restore","s3://backups/quorate","--prefix=orders/"]
              image: "registry.example.org/quorate:2"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                limits:
                  cpu: 1
                  memory: 512Mi
              env:
                - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
                - {name: QUORATE_TLS_DIR, value: /tls}
                - {name: AWS_REGION, value: "eu-west-1"}
              envFrom:
                - secretRef: {name: "bucket"}
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
          volumes:
            - name: tls
              secret: {secretName: db-node, defaultMode: 288}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: "db-ca"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  secretName: db-ca
  commonName: Quorate CA db
  isCA: true
  duration: 87600h
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: db-self-signed}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: "db-node"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  secretName: db-node
  commonName: node.quorate
  dnsNames:
    - node.quorate
    - localhost
    - db
    - db.shop
    - db.shop.svc
    - db.shop.svc.example.org
    - db-nodes.shop.svc.example.org
    - '*.db-nodes.shop.svc.example.org'
    - '*.etcd.example.org'
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: db-ca}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: "db-user-backup"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  secretName: db-user-backup
  commonName: "backup"
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: db-ca}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: "db-user-orders"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  secretName: db-user-orders
  commonName: "orders"
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: db-ca}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: "db-user-prometheus"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  secretName: db-user-prometheus
  commonName: "prometheus"
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: db-ca}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: "db-self-signed"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  selfSigned: {}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: "db-ca"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  ca: {secretName: db-ca}
---
# Source: quorate/templates/prometheus-rule.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: "db"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    release: prometheus
spec:
  groups:
    - name: quorate
      rules: ...
    - name: quorate-backup
      rules:
      - alert: QuorateBackupMissing
        annotations:
          description: The logs of the Jobs of the CronJob db-backup say why.
          summary: There has been no complete backup for {{ $value | humanizeDuration
            }}
        expr: time() - (max(kube_cronjob_status_last_successful_time{namespace="shop",cronjob="db-backup"})
          or max(kube_cronjob_created{namespace="shop",cronjob="db-backup"})) > 26 * 3600
        labels:
          cluster: db
          namespace: shop
          severity: warning
---
# Source: quorate/templates/service-monitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: "db"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    release: prometheus
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "db"
      app.kubernetes.io/component: node
  endpoints:
    - port: http
      scheme: https
      tlsConfig:
        serverName: node.quorate
        ca:
          secret: {name: db-user-prometheus, key: ca.crt}
        cert:
          secret: {name: db-user-prometheus, key: tls.crt}
        keySecret: {name: db-user-prometheus, key: tls.key}
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        - {action: replace, targetLabel: cluster, replacement: "db"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
# Source: quorate/templates/test.yaml
apiVersion: v1
kind: Pod
metadata:
  name: "db-test"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  imagePullSecrets:
    - name: "registry"
  nodeSelector:
    disk: ssd
  tolerations:
    - key: storage
      operator: Exists
  initContainers:
    - name: status
      args: ["status","--wait=60"]
      image: "registry.example.org/quorate:2"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        limits:
          cpu: 1
          memory: 512Mi
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.example.org:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
    - name: put
      args: ["put","quorate/helm-test","written"]
      image: "registry.example.org/quorate:2"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        limits:
          cpu: 1
          memory: 512Mi
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.example.org:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
    - name: get
      args: ["get","quorate/helm-test"]
      image: "registry.example.org/quorate:2"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        limits:
          cpu: 1
          memory: 512Mi
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.example.org:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
  containers:
    - name: delete
      args: ["delete","quorate/helm-test"]
      image: "registry.example.org/quorate:2"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        limits:
          cpu: 1
          memory: 512Mi
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.example.org:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
  volumes:
    - name: tls
      secret: {secretName: db-node, defaultMode: 288}
---
# Source: quorate/templates/scaling.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: "db-decommission"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 4
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "db"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: job
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets:
        - name: "registry"
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
      containers:
        - name: decommission
          args: ["node","decommission","--if-exists","--timeout=60s","db-5","db-6"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: db-node, defaultMode: 288}
---
# Source: quorate/templates/users.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: "db-users"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 4
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "db"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: job
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets:
        - name: "registry"
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
      initContainers:
        - name: wait
          args: ["status","--wait=600"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: refuse-others
          args: ["user","delete","certified"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: prune
          args: ["user","prune","--role=@helm.db.shop","--keep=backup","--keep=orders","--keep=prometheus"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: mark
          args: ["role","set","@helm.db.shop"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: role-backup
          args: ["role","set","backup","--level=operate","--all-keys","--read"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: user-backup
          args: ["user","set","backup","--create","--role=backup","--role=@helm.db.shop","--certificate=backup"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: role-orders
          args: ["role","set","orders","--level=none","--prefix=orders/$$(ID)","--read","--write"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: user-orders
          args: ["user","set","orders","--create","--role=orders","--role=@helm.db.shop","--certificate=orders"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: role-prometheus
          args: ["role","set","prometheus","--level=none"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      containers:
        - name: user-prometheus
          args: ["user","set","prometheus","--create","--role=prometheus","--role=@helm.db.shop","--certificate=prometheus"]
          image: "registry.example.org/quorate:2"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              cpu: 1
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.example.org:7400,db-1.db-nodes.shop.svc.example.org:7400,db-2.db-nodes.shop.svc.example.org:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: db-node, defaultMode: 288}
