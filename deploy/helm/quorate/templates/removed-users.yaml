{{- /*
Release 0.11.0 has neither marks nor `user prune`, and records the names of its users in a ConfigMap. So the chart keeps that record
while the image is that old, and reads it until the StatefulSet says that the marks have replaced it.
*/}}
{{- $users := include "quorate.users" . | fromJson }}
{{- if and $users (not (include "quorate.prunesUsers" .)) }}
---
apiVersion: v1
kind: ConfigMap
{{ include "quorate.metadata" (list $ "users") }}
data:
  names: {{ keys $users | sortAlpha | join " " | quote }}
{{- end }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $recorded := dict }}
{{- if and $running (ne .Values.tls.mode "none") (not (dig "metadata" "annotations" "quorate/marks-users" "" $running)) }}
{{- $recorded = lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-users") }}
{{- end }}
{{- $commands := list }}
{{- range dig "data" "names" "" $recorded | splitList " " | compact }}
{{- if not (hasKey $users .) }}
{{- $commands = append $commands (list (print "user-" .) (list "user" "delete" "--if-exists" "--timeout=60s" .)) }}
{{- end }}
{{- end }}
{{- /* Before the upgrade, so that the record is still there if the Job fails. */}}
{{- if $commands }}
---
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (list $ "delete-users") }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (dict "root" $ "secret" "node" "commands" $commands) | nindent 2 }}
{{- end }}
