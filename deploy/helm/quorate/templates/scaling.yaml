{{- /* Only an upgrade that changes the number of pods has one of these Jobs, so a broken cluster can still be upgraded. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $voters := dict "name" .Release.Name "wanted" .Values.replicas
    "former" (dig "spec" "replicas" (.Values.scaleDownFrom | default .Values.replicas) $running) }}
{{- $reads := dict "name" (print .Release.Name "-reads") "wanted" (.Values.readReplicas).nodes
    "former" (include "quorate.formerReadPods" .) }}
{{- /* A node that returns before it is removed is still decommissioned, and would hold nothing. */}}
{{- range $verb, $hook := dict "decommission" "pre-upgrade" "recommission" "post-upgrade" }}
{{- $pods := list }}
{{- range $set := list $voters $reads }}
{{- $shrinks := eq $verb "decommission" }}
{{- range untilStep (ternary .wanted .former $shrinks | int) (ternary .former .wanted $shrinks | int) 1 }}
{{- $pods = append $pods (printf "%s-%d" $set.name .) }}
{{- end }}
{{- end }}
{{- if $pods }}
{{- $arguments := concat (list "node" $verb "--if-exists" "--timeout=60s") $pods }}
---
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (list $ $verb) }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (dict "root" $ "secret" "node" "commands" (list (list $verb $arguments))) | nindent 2 }}
{{- end }}
{{- end }}
