{{- if gt (len .Release.Name) 40 }}
{{- fail "the name of the release must have at most 40 characters, since longer names are derived from it" }}
{{- end }}
{{- range $set := include "quorate.nodeSets" . | fromJsonArray }}
{{- $values := deepCopy $.Values }}
{{- if eq $set.component "reads" }}
{{- /* These replace the values of the voters as a whole: a merged nodeSelector could match no machine. */}}
{{- range $key := list "resources" "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" }}
{{- with get $values.readReplicas $key }}
{{- $_ := set $values $key . }}
{{- end }}
{{- end }}
{{- $_ := set $values "storage" (merge (dict) ($values.readReplicas.storage | default dict) $values.storage) }}
{{- end }}
{{- with dict "Values" $values "Release" $.Release "Chart" $.Chart }}
{{- $hasTls := ne .Values.tls.mode "none" }}
{{- $scheme := ternary "HTTPS" "HTTP" $hasTls }}
{{- $selector := dict "matchLabels" (include "quorate.selector" (list . $set) | fromYaml) }}
{{- $affinity := deepCopy .Values.affinity }}
{{- if .Values.onePodPerMachine }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $apart := $affinity.podAntiAffinity | default dict }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- $_ := set $affinity "podAntiAffinity" (set $apart $required (append (get $apart $required | default list) $term)) }}
{{- end }}
{{- $overZones := dict
    "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $selector }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "quorate.metadata" (list . $set.suffix) }}
  {{- if include "quorate.prunesUsers" . }}
  annotations:
    quorate/marks-users: "true"
  {{- end }}
spec:
  replicas: {{ int $set.pods }}
  serviceName: {{ $set.name }}-nodes
  {{- /* The first pods wait for each other. */}}
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  {{- /* Deleting claims on scaling would erase all data at 0 replicas. */}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector: {{- toYaml $selector | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "quorate.selector" (list . $set) | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- .Values.topologySpreadConstraints | default (list $overZones) | toYaml | nindent 8 }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          args:
            - serve
            {{- range $key, $value := include "quorate.options" (list . $set) | fromJson }}
            {{- /* Go would print large numbers with an exponent. */}}
            - {{ printf "--%s=%s" (replace "_" "-" $key) (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- /* For a large `revert` in `kubectl exec`: the root is read-only. */}}
            - {name: TMPDIR, value: /data}
            {{- if $hasTls }}
            {{- /* As a variable, it also applies to commands in `kubectl exec`. */}}
            - {name: QUORATE_TLS_DIR, value: /tls}
            {{- end }}
            {{- if and $hasTls .Values.acceptCertified }}
            - {name: QUORATE_ACCEPT_CERTIFIED, value: "true"}
            {{- else if include "quorate.users" . | fromJson }}
            {{- /* After the loss of all volumes, no hook runs. It is a variable, because older images refuse an unknown flag. */}}
            - {name: QUORATE_REQUIRE_USERS, value: "true"}
            {{- end }}
            {{- with .Values.tls.name }}
            - {name: QUORATE_TLS_NAME, value: {{ quote . }}}
            {{- end }}
          ports:
            - {name: node, containerPort: 7401}
            - {name: http, containerPort: 7402}
            {{- range $name, $port := include "quorate.clientPorts" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          {{- /* It answers during the start, so no startup probe is needed. */}}
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if $hasTls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if (.Values.tls.external).secret }}
            - {name: external-tls, mountPath: /external-tls, readOnly: true}
            {{- end }}
      {{- if $hasTls }}
      volumes:
        - name: tls
          {{- include "quorate.tlsVolume" (list . (print $set.name "-node")) | nindent 10 }}
        {{- with (.Values.tls.external).secret }}
        - name: external-tls
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
{{- end }}
{{- end }}
