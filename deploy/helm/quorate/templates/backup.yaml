{{- with .Values.backup }}
{{- if .enabled }}
{{- if eq (empty .claim) (empty .bucket) }}
{{- fail "backup: set exactly one of backup.claim and backup.bucket" }}
{{- end }}
{{- $place := .bucket | default "/backups" }}
{{- /* prune runs only after a complete backup, since create is an init container. */}}
{{- $jobs := list (dict "name" "backup" "schedule" .schedule "secret" "user-backup" "commands" (list
    (list "create" (list "backup" "create" $place))
    (list "prune" (list "backup" "prune" $place (printf "--keep=%d" (int .keep)))))) }}
{{- if .incrementalSchedule }}
{{- $jobs = append $jobs (dict "name" "incremental" "schedule" .incrementalSchedule "secret" "user-backup" "commands" (list
    (list "create" (list "backup" "create" $place "--incremental")))) }}
{{- end }}
{{- /* Only a template for `kubectl create job --from`. February has no 31st day. */}}
{{- $jobs = append $jobs (dict "name" "restore" "schedule" "0 0 31 2 *" "isSuspended" true "secret" "node" "commands" (list
    (list "restore" (concat (list "restore" $place) .restoreOptions)))) }}
{{- range $jobs }}
---
apiVersion: batch/v1
kind: CronJob
{{ include "quorate.metadata" (list $ .name) }}
spec:
  schedule: {{ quote .schedule }}
  {{- if .isSuspended }}
  suspend: true
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      {{- include "quorate.job" (dict "root" $ "secret" .secret "commands" .commands "hasBackups" true) | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
