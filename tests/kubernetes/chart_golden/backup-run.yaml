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
        - port: 7400
---
# Source: quorate/templates/network-policy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "db-backup"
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
      app.kubernetes.io/component: backup
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7402
---
# Source: quorate/templates/service-monitor.yaml
apiVersion: v1
kind: Service
metadata:
  name: "db-backup"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: backup
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/component: backup
  ports:
    - {name: metrics, port: 7402, targetPort: metrics}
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
    - {name: client, port: 7400, targetPort: client}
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
    - {name: client, port: 7400, targetPort: client}
---
# Source: quorate/templates/backup-run.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "db-backup"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "db"
      app.kubernetes.io/component: backup
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "db"
        app.kubernetes.io/component: backup
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: run
          args: ["backup","run","/backups","--key-file=/keys/backup.keys","--every=6h","--changes-every=5m","--keep=14d","--prove=daily","--prove-dir=/proofs","--listen-metrics=0.0.0.0:7402","--rate=32MiB"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 100m
              memory: 512Mi
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          ports:
            - {name: metrics, containerPort: 7402}
          readinessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: backups, mountPath: /backups}
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: proofs, mountPath: /proofs}
      volumes:
        - name: tls
          secret: {secretName: db-user-backup, defaultMode: 288}
        - name: backups
          persistentVolumeClaim: {claimName: "backups"}
        - name: keys
          secret: {secretName: "backup-keys", defaultMode: 288}
        - name: proofs
          ephemeral:
            volumeClaimTemplate:
              spec:
                accessModes:
                - ReadWriteOnce
                resources:
                  requests:
                    storage: 50Gi
                storageClassName: encrypted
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
  replicas: 1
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
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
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
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - serve
            - "--advertise-client=$(POD).db-nodes.shop.svc.cluster.local:7400"
            - "--advertise-node=$(POD).db-nodes.shop.svc.cluster.local:7401"
            - "--auto-join=true"
            - "--data-dir=/data"
            - "--initial-cluster=db-0=db-0.db-nodes.shop.svc.cluster.local:7401"
            - "--initial-cluster-token=shop.db"
            - "--join=db-nodes.shop.svc.cluster.local:7401"
            - "--labels=zone=$(ZONE)"
            - "--listen-client=0.0.0.0:7400"
            - "--listen-http=0.0.0.0:7402"
            - "--listen-node=0.0.0.0:7401"
            - "--name=$(POD)"
            - "--shutdown-delay=5s"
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
            - {name: client, containerPort: 7400}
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
              memory: 1Gi
            requests:
              cpu: 1
              memory: 1Gi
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
        storageClassName: "encrypted"
        resources:
          requests: {storage: "20Gi"}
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
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          affinity:
            podAffinity:
              preferredDuringSchedulingIgnoredDuringExecution:
              - podAffinityTerm:
                  labelSelector:
                    matchLabels:
                      app.kubernetes.io/component: backup
                      app.kubernetes.io/instance: db
                      app.kubernetes.io/name: quorate
                  topologyKey: kubernetes.io/hostname
                weight: 100
          containers:
            - name: restore
              args: ["restore","/backups","--key-file=/keys/backup.keys"]
              image: "quorate:0.11.0"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              env:
                - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
                - {name: QUORATE_TLS_DIR, value: /tls}
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
                - {name: backups, mountPath: /backups}
                - {name: keys, mountPath: /keys, readOnly: true}
          volumes:
            - name: tls
              secret: {secretName: db-node, defaultMode: 288}
            - name: backups
              persistentVolumeClaim: {claimName: "backups"}
            - name: keys
              secret: {secretName: "backup-keys", defaultMode: 288}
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
          description: The log of `quorate backup run` says why. If it has no error, check
            the targets of Prometheus.
          manual: docs/backup.md#schedule
          summary: There is no recent backup
        expr: ( group by (job, namespace, cluster) (last_over_time(quorate_backup_interval_seconds{namespace="shop",cluster="db"}[6h]))
          unless abs(time() - max by (job, namespace, cluster) (quorate_backup_timestamp_seconds{namespace="shop",cluster="db"}))
          <= clamp_min(2 * max by (job, namespace, cluster) (quorate_backup_interval_seconds{namespace="shop",cluster="db"}),
          600) ) or absent_over_time(quorate_backup_interval_seconds{namespace="shop",cluster="db"}[6h])
        for: 10m
        labels:
          severity: warning
      - alert: QuorateBackupUnproved
        annotations:
          description: The log of `quorate backup run` says why. Check the free space
            in its `--prove-dir`.
          manual: docs/backup.md#proofs
          summary: No recent backup was proved to be restorable
        expr: ( group by (job, namespace, cluster) (last_over_time(quorate_backup_proof_interval_seconds{namespace="shop",cluster="db"}[6h]))
          unless abs(time() - max by (job, namespace, cluster) (quorate_backup_proof_timestamp_seconds{namespace="shop",cluster="db"}))
          <= clamp_min(2 * max by (job, namespace, cluster) (quorate_backup_proof_interval_seconds{namespace="shop",cluster="db"}),
          600) ) or absent_over_time(quorate_backup_proof_interval_seconds{namespace="shop",cluster="db"}[6h])
        for: 1h
        labels:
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
# Source: quorate/templates/service-monitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: "db-backup"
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
      app.kubernetes.io/component: backup
  endpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate-backup}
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
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  initContainers:
    - name: status
      args: ["status","--wait=60"]
      image: "quorate:0.11.0"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.cluster.local:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
    - name: put
      args: ["put","quorate/helm-test","written"]
      image: "quorate:0.11.0"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.cluster.local:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
    - name: get
      args: ["get","quorate/helm-test"]
      image: "quorate:0.11.0"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.cluster.local:7400"}
        - {name: QUORATE_TLS_DIR, value: /tls}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
  containers:
    - name: delete
      args: ["delete","quorate/helm-test"]
      image: "quorate:0.11.0"
      imagePullPolicy: IfNotPresent
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
      env:
        - {name: QUORATE_ENDPOINTS, value: "db.shop.svc.cluster.local:7400"}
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
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: wait
          args: ["status","--wait=600"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: refuse-others
          args: ["user","delete","certified"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: prune
          args: ["user","prune","--role=@helm.db.shop","--keep=backup","--keep=prometheus"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: mark
          args: ["role","set","@helm.db.shop"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: role-backup
          args: ["role","set","backup","--level=operate","--all-keys","--read"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: user-backup
          args: ["user","set","backup","--create","--role=backup","--role=@helm.db.shop","--certificate=backup"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: role-prometheus
          args: ["role","set","prometheus","--level=none"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      containers:
        - name: user-prometheus
          args: ["user","set","prometheus","--create","--role=prometheus","--role=@helm.db.shop","--certificate=prometheus"]
          image: "quorate:0.11.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          env:
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: db-node, defaultMode: 288}
