{{/* What the pods of nodes, of Jobs and of backups share. They meet the Pod Security Standard `restricted`. */}}

{{- define "quorate.pod" -}}
automountServiceAccountToken: false
{{- /* A Service named quorate would otherwise set variables that look like options. */}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if not .Values.openShift }}
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "quorate.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The source of a TLS directory. Takes the root context and the name of a Secret. 288 is the mode 0440. */}}
{{- define "quorate.tlsVolume" -}}
{{- $authorities := (first .).Values.tls.caConfigMap | default dict }}
{{- if $authorities.name -}}
projected:
  defaultMode: 288
  sources:
    - secret:
        name: {{ last . }}
        items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
    - configMap:
        name: {{ quote $authorities.name }}
        items: [{key: {{ $authorities.key | default "ca.crt" | quote }}, path: ca.crt}]
{{- else -}}
secret: {secretName: {{ last . }}, defaultMode: 288}
{{- end }}
{{- end }}

{{/* The specification of a Job. Takes the argument of quorate.clientPod, and optionally runsOnce. */}}
{{- define "quorate.job" -}}
backoffLimit: {{ if .runsOnce }}0{{ else }}4{{ end }}
template:
  metadata:
    labels:
      {{- include "quorate.labels" .root | nindent 6 }}
      app.kubernetes.io/component: job
  spec:
    restartPolicy: Never
    {{- include "quorate.clientPod" . | trim | nindent 4 }}
{{- end }}

{{/*
The specification of a pod that runs commands. The image has no shell, so each command is a container, and all but the last
are init containers.
  root          the root context
  commands      a list of [name of the container, arguments]
  secret        the end of the name of the Secret with the certificate
  hasBackups    whether the commands get the place and the keys of the backups
  endpoints     optional; replaces the names of the first pods
  affinity      optional
  resources     optional; replaces jobResources
  proofClaim    optional; the specification of a claim for /proofs
  hasMetrics    optional; whether the command serves metrics
*/}}
{{- define "quorate.clientPod" -}}
{{- $root := .root }}
{{- with and .hasBackups $root.Values.backup.serviceAccount }}
serviceAccountName: {{ quote . }}
{{- end }}
{{ include "quorate.pod" $root }}
{{- with .affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with initial .commands }}
initContainers:
  {{- range . }}
  {{- include "quorate.command" (list $ .) | nindent 2 }}
  {{- end }}
{{- end }}
containers:
  {{- include "quorate.command" (list . (last .commands)) | nindent 2 }}
{{- $hasTls := ne $root.Values.tls.mode "none" }}
{{- $claim := and .hasBackups $root.Values.backup.claim }}
{{- $keys := and .hasBackups $root.Values.backup.keySecret }}
{{- if or $hasTls $claim $keys .proofClaim }}
volumes:
  {{- if $hasTls }}
  - name: tls
    {{- include "quorate.tlsVolume" (list $root (print $root.Release.Name "-" .secret)) | nindent 4 }}
  {{- end }}
  {{- if $claim }}
  - name: backups
    persistentVolumeClaim: {claimName: {{ quote $claim }}}
  {{- end }}
  {{- if $keys }}
  - name: keys
    secret: {secretName: {{ quote $keys }}, defaultMode: 288}
  {{- end }}
  {{- with .proofClaim }}
  {{- /* In an emptyDir, a proof would see the free space of the machine, and exceeding the limit would evict the pod. */}}
  - name: proofs
    ephemeral:
      volumeClaimTemplate:
        spec: {{- toYaml . | nindent 10 }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes the argument of quorate.clientPod, and one of its commands. */}}
{{- define "quorate.command" -}}
{{- $pod := index . 0 }}
{{- $root := $pod.root }}
{{- $hasTls := ne $root.Values.tls.mode "none" }}
{{- $claim := and $pod.hasBackups $root.Values.backup.claim }}
{{- $keys := and $pod.hasBackups $root.Values.backup.keySecret }}
{{- $endpoints := list }}
{{- range include "quorate.initialPods" $root | fromJsonArray }}
{{- $endpoints = append $endpoints (printf "%s.%s:7400" . (include "quorate.domain" $root)) }}
{{- end -}}
- name: {{ index . 1 0 }}
  args: {{ index . 1 1 | toJson }}
  {{- include "quorate.container" $root | nindent 2 }}
  resources:
    {{- with $pod.resources | default $root.Values.jobResources }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    requests: {cpu: 100m, memory: 128Mi}
    {{- end }}
  env:
    - {name: QUORATE_ENDPOINTS, value: {{ $pod.endpoints | default (join "," $endpoints) | quote }}}
    {{- if $hasTls }}
    - {name: QUORATE_TLS_DIR, value: /tls}
    {{- end }}
    {{- with $root.Values.tls.name }}
    - {name: QUORATE_TLS_NAME, value: {{ quote . }}}
    {{- end }}
    {{- /* EKS adds its own region unless `env` has one. It does not look at `envFrom`. */}}
    {{- with and $pod.hasBackups $root.Values.backup.region }}
    - {name: AWS_REGION, value: {{ quote . }}}
    {{- end }}
  {{- if and $pod.hasBackups $root.Values.backup.envSecret }}
  envFrom:
    - secretRef: {name: {{ quote $root.Values.backup.envSecret }}}
  {{- end }}
  {{- if $pod.hasMetrics }}
  ports:
    - {name: metrics, containerPort: 7402}
  {{- /* Lets `helm --wait` notice an invalid option or key file. Failed backups do not make the pod unready. */}}
  readinessProbe:
    httpGet: {path: /metrics, port: metrics}
    periodSeconds: 5
    timeoutSeconds: 5
  {{- end }}
  {{- if or $hasTls $claim $keys $pod.proofClaim }}
  volumeMounts:
    {{- if $hasTls }}
    - {name: tls, mountPath: /tls, readOnly: true}
    {{- end }}
    {{- if $claim }}
    - {name: backups, mountPath: /backups}
    {{- end }}
    {{- if $keys }}
    {{- /* Without subPath, so that a running command sees a new key. */}}
    - {name: keys, mountPath: /keys, readOnly: true}
    {{- end }}
    {{- if $pod.proofClaim }}
    - {name: proofs, mountPath: /proofs}
    {{- end }}
  {{- end }}
{{- end }}
