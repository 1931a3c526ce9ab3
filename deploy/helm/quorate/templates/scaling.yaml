{{- /* Only an upgrade that changes the number of pods has one of these Jobs, so a broken cluster can still be upgraded. */}}
{{- $wanted := int .Values.replicas }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $former := dig "spec" "replicas" (.Values.scaleDownFrom | default $wanted) $running | int }}
{{- if ne $former $wanted }}
{{- $shrinks := gt $former $wanted }}
{{- /* A node that returns before it is removed is still decommissioned, and would hold nothing. */}}
{{- $verb := ternary "decommission" "recommission" $shrinks }}
{{- $arguments := list "node" $verb "--if-exists" "--timeout=60s" }}
{{- range untilStep (min $former $wanted | int) (max $former $wanted | int) 1 }}
{{- $arguments = append $arguments (printf "%s-%d" $.Release.Name .) }}
{{- end -}}
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (list . $verb) }}
  annotations:
    helm.sh/hook: {{ ternary "pre-upgrade" "post-upgrade" $shrinks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (dict "root" . "secret" "node" "commands" (list (list $verb $arguments))) | nindent 2 }}
{{- end }}
