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
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, reads]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: "db"
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [node, reads]}
      ports:
        - port: 7401
    - ports:
        - port: 7402
        - port: 7400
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
# Source: quorate/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "db-reads"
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
      app.kubernetes.io/component: reads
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
# Source: quorate/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: "db-reads"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/component: reads
  ports:
    - {name: client, port: 7400, targetPort: client}
---
# Source: quorate/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: "db-reads-nodes"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: reads
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/component: reads
  ports:
    - {name: node, port: 7401, targetPort: node}
    - {name: http, port: 7402, targetPort: http}
    - {name: client, port: 7400, targetPort: client}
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
  replicas: 3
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
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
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
            - "--initial-cluster=db-0=db-0.db-nodes.shop.svc.cluster.local:7401,db-1=db-1.db-nodes.shop.svc.cluster.local:7401,db-2=db-2.db-nodes.shop.svc.cluster.local:7401"
            - "--initial-cluster-token=shop.db"
            - "--join=db-nodes.shop.svc.cluster.local:7401"
            - "--labels=zone=$(ZONE),team=shop"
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
        storageClassName: "fast"
        resources:
          requests: {storage: "20Gi"}
---
# Source: quorate/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "db-reads"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
  annotations:
    quorate/marks-users: "true"
spec:
  replicas: 2
  serviceName: db-reads-nodes
  podManagementPolicy: Parallel
  minReadySeconds: 30
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      app.kubernetes.io/component: reads
      app.kubernetes.io/instance: db
      app.kubernetes.io/name: quorate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: "db"
        app.kubernetes.io/component: reads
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
      nodeSelector:
        pool: reports
      tolerations:
        - key: storage
          operator: Exists
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: reads
                app.kubernetes.io/instance: db
                app.kubernetes.io/name: quorate
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              app.kubernetes.io/component: reads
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
            - "--advertise-client=$(POD).db-reads-nodes.shop.svc.cluster.local:7400"
            - "--advertise-node=$(POD).db-reads-nodes.shop.svc.cluster.local:7401"
            - "--auto-join=true"
            - "--cache-bytes=576MiB"
            - "--data-dir=/data"
            - "--initial-cluster=db-0=db-0.db-nodes.shop.svc.cluster.local:7401,db-1=db-1.db-nodes.shop.svc.cluster.local:7401,db-2=db-2.db-nodes.shop.svc.cluster.local:7401"
            - "--initial-cluster-token=shop.db"
            - "--join=db-nodes.shop.svc.cluster.local:7401"
            - "--labels=zone=$(ZONE),use=reads,team=shop"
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
              memory: 6Gi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: db-reads-node, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: "fast"
        resources:
          requests: {storage: "100Gi"}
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
    - db.shop.svc.cluster.local
    - db-nodes.shop.svc.cluster.local
    - '*.db-nodes.shop.svc.cluster.local'
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  issuerRef: {name: db-ca}
---
# Source: quorate/templates/tls-cert-manager.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: "db-reads-node"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
spec:
  secretName: db-reads-node
  commonName: node.quorate
  dnsNames:
    - node.quorate
    - localhost
    - db-reads
    - db-reads.shop
    - db-reads.shop.svc
    - db-reads.shop.svc.cluster.local
    - db-reads-nodes.shop.svc.cluster.local
    - '*.db-reads-nodes.shop.svc.cluster.local'
  usages: [digital signature, server auth, client auth]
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
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: "db"
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [node, reads]}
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
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  nodeSelector:
    disk: ssd
  tolerations:
    - key: storage
      operator: Exists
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
# Source: quorate/templates/read-replicas.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: "db-reads-rule"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
  annotations:
    helm.sh/hook: post-install,post-upgrade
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
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      containers:
        - name: rule
          args: ["rule","set","","--if-absent","--forbid=use=reads","--read-replicas=all:use=reads"]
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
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
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
      containers:
        - name: decommission
          args: ["node","decommission","--if-exists","--timeout=60s","db-reads-2","db-reads-3"]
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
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
      nodeSelector:
        disk: ssd
      tolerations:
        - key: storage
          operator: Exists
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: prune
          args: ["user","prune","--role=@helm.db.shop","--keep=prometheus"]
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: db-node, defaultMode: 288}
