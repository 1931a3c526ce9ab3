{{- /* After `helm upgrade --reuse-values` from a chart without backup.run, any of its values can be missing. */}}
{{- if (.Values.backup.run).enabled }}
{{- $run := .Values.backup.run }}
{{- $arguments := concat (list "backup" "run") (include "quorate.backupArguments" . | fromJsonArray) }}
{{- range $field := list "every" "changesEvery" "keep" "prove" }}
{{- with get $run $field }}
{{- $arguments = append $arguments (printf "--%s=%s" (kebabcase $field) .) }}
{{- end }}
{{- end }}
{{- $claim := dict }}
{{- if ne (get $run "prove") "never" }}
{{- $arguments = append $arguments "--prove-dir=/proofs" }}
{{- $size := ($run.proveStorage).size | default .Values.storage.size }}
{{- $claim = dict "accessModes" (list "ReadWriteOnce") "resources" (dict "requests" (dict "storage" $size)) }}
{{- with ($run.proveStorage).className | default .Values.storage.className }}
{{- $_ := set $claim "storageClassName" . }}
{{- end }}
{{- end }}
{{- $arguments = append $arguments (printf "--listen-metrics=%s:7402" (ternary "[::]" "0.0.0.0" .Values.ipv6)) }}
{{- $arguments = concat $arguments ($run.options | default list) }}
{{- $resources := $run.resources | default (dict "requests" (dict "cpu" "100m" "memory" "512Mi") "limits" (dict "memory" "2Gi")) -}}
apiVersion: apps/v1
kind: Deployment
{{ include "quorate.metadata" (list . "backup") }}
spec:
  replicas: 1
  {{- /* A second pod could wait forever for a claim that the first one has mounted. */}}
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "quorate.backupSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quorate.backupSelector" . | nindent 8 }}
    spec:
      {{- include "quorate.clientPod" (dict "root" . "secret" "user-backup" "commands" (list (list "run" $arguments))
          "hasBackups" true "hasMetrics" true "resources" $resources "proofClaim" $claim) | trim | nindent 6 }}
{{- end }}
