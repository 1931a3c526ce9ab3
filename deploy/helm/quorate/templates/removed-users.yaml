{{- /* The certificate of a user stays valid when its Secret is gone. So the release records its users, and deletes former ones. */}}
{{- $users := include "quorate.users" . | fromJson }}
{{- with $users }}
---
apiVersion: v1
kind: ConfigMap
{{ include "quorate.metadata" (list $ "users") }}
data:
  names: {{ keys . | sortAlpha | join " " | quote }}
{{- end }}
{{- $recorded := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-users") }}
{{- $commands := list }}
{{- range dig "data" "names" "" $recorded | splitList " " | compact }}
{{- if not (hasKey $users .) }}
{{- $commands = append $commands (list (print "user-" .) (list "user" "delete" "--if-exists" "--timeout=60s" .)) }}
{{- end }}
{{- end }}
{{- /* Before the upgrade, so that the record is still there if the Job fails. */}}
{{- if and $commands (ne .Values.tls.mode "none") }}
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
