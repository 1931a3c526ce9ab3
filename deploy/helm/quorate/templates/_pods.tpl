{{/* What the pods of nodes and of Jobs share. They meet the Pod Security Standard `restricted`. */}}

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

{{/*
The specification of a Job. The image has no shell, so each command is a container, and all but the last are init containers.
  root        the root context
  commands    a list of [name of the container, arguments]
  secret      the end of the name of the Secret with the certificate
  hasBackups  whether the commands get the place of the backups
*/}}
{{- define "quorate.job" -}}
{{- $root := .root -}}
backoffLimit: 4
template:
  metadata:
    labels:
      {{- include "quorate.labels" $root | nindent 6 }}
      app.kubernetes.io/component: job
  spec:
    restartPolicy: Never
    {{- with and .hasBackups $root.Values.backup.serviceAccount }}
    serviceAccountName: {{ quote . }}
    {{- end }}
    {{- include "quorate.pod" $root | nindent 4 }}
    {{- with initial .commands }}
    initContainers:
      {{- range . }}
      {{- include "quorate.command" (list $ .) | nindent 6 }}
      {{- end }}
    {{- end }}
    containers:
      {{- include "quorate.command" (list . (last .commands)) | nindent 6 }}
    {{- $hasTls := ne $root.Values.tls.mode "none" }}
    {{- $claim := and .hasBackups $root.Values.backup.claim }}
    {{- if or $hasTls $claim }}
    volumes:
      {{- if $hasTls }}
      - name: tls
        secret: {secretName: {{ $root.Release.Name }}-{{ .secret }}, defaultMode: 288}
      {{- end }}
      {{- if $claim }}
      - name: backups
        persistentVolumeClaim: {claimName: {{ quote $claim }}}
      {{- end }}
    {{- end }}
{{- end }}

{{/* Takes the argument of quorate.job, and one of its commands. */}}
{{- define "quorate.command" -}}
{{- $job := index . 0 }}
{{- $root := $job.root }}
{{- $hasTls := ne $root.Values.tls.mode "none" }}
{{- $claim := and $job.hasBackups $root.Values.backup.claim }}
{{- $endpoints := list }}
{{- range include "quorate.initialPods" $root | fromJsonArray }}
{{- $endpoints = append $endpoints (printf "%s.%s:7400" . (include "quorate.domain" $root)) }}
{{- end -}}
- name: {{ index . 1 0 }}
  args: {{ index . 1 1 | toJson }}
  {{- include "quorate.container" $root | nindent 2 }}
  resources:
    {{- with $root.Values.jobResources }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    requests: {cpu: 100m, memory: 128Mi}
    {{- end }}
  env:
    - {name: QUORATE_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
    {{- if $hasTls }}
    - {name: QUORATE_TLS_DIR, value: /tls}
    {{- end }}
    {{- /* EKS adds its own region unless `env` has one. It does not look at `envFrom`. */}}
    {{- with and $job.hasBackups $root.Values.backup.region }}
    - {name: AWS_REGION, value: {{ quote . }}}
    {{- end }}
  {{- if and $job.hasBackups $root.Values.backup.envSecret }}
  envFrom:
    - secretRef: {name: {{ quote $root.Values.backup.envSecret }}}
  {{- end }}
  {{- if or $hasTls $claim }}
  volumeMounts:
    {{- if $hasTls }}
    - {name: tls, mountPath: /tls, readOnly: true}
    {{- end }}
    {{- if $claim }}
    - {name: backups, mountPath: /backups}
    {{- end }}
  {{- end }}
{{- end }}
