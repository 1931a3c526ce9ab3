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
# Source: quorate/templates/tls-generated.yaml
apiVersion: v1
kind: Secret
metadata:
  name: "db-ca"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: ...
  tls.key: ...
---
# Source: quorate/templates/tls-generated.yaml
apiVersion: v1
kind: Secret
metadata:
  name: "db-node"
  namespace: "shop"
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: "db"
    app.kubernetes.io/managed-by: Helm
type: kubernetes.io/tls
data:
  ca.crt: ...
  tls.crt: ...
  tls.key: ...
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
        resources:
          requests: {storage: "20Gi"}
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
    helm.sh/hook: post-upgrade,post-rollback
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
            - {name: QUORATE_ENDPOINTS, value: "db-0.db-nodes.shop.svc.cluster.local:7400,db-1.db-nodes.shop.svc.cluster.local:7400,db-2.db-nodes.shop.svc.cluster.local:7400"}
            - {name: QUORATE_TLS_DIR, value: /tls}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      containers:
        - name: prune
          args: ["user","prune","--role=@helm.db.shop"]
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
