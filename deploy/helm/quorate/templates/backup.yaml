{{- with .Values.backup }}
{{- if or .enabled (.run).enabled }}
{{- if eq (empty .claim) (empty .bucket) }}
{{- fail "backup: set exactly one of backup.claim and backup.bucket" }}
{{- end }}
{{- if and .enabled (.run).enabled }}
{{- fail "backup: the CronJobs would delete backups that backup.run keeps; set backup.enabled=false" }}
{{- end }}
{{- $arguments := include "quorate.backupArguments" $ | fromJsonArray }}
{{- $create := concat (list "backup" "create") $arguments }}
{{- $jobs := list }}
{{- if .enabled }}
{{- /* prune runs only after a complete backup, since create is an init container. */}}
{{- $jobs = append $jobs (dict "name" "backup" "schedule" .schedule "secret" "user-backup" "commands" (list
    (list "create" $create)
    (list "prune" (list "backup" "prune" (first $arguments) (printf "--keep=%d" (int .keep)))))) }}
{{- if .incrementalSchedule }}
{{- $jobs = append $jobs (dict "name" "incremental" "schedule" .incrementalSchedule "secret" "user-backup" "commands" (list
    (list "create" (append $create "--incremental")))) }}
{{- end }}
{{- end }}
{{- $affinity := dict }}
{{- if and (.run).enabled .claim }}
{{- /* Only one machine can mount a claim with ReadWriteOnce. Not required, so that a restore also starts without that pod. */}}
{{- $selector := dict "matchLabels" (include "quorate.backupSelector" $ | fromYaml) }}
{{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
{{- $affinity = dict "podAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
{{- end }}
{{- /* Only a template for `kubectl create job --from`. February has no 31st day. The Job runs once, since a person waits for it. */}}
{{- $jobs = append $jobs (dict "name" "restore" "schedule" "0 0 31 2 *" "isSuspended" true "secret" "node" "commands" (list
    (list "restore" (concat (list "restore") $arguments .restoreOptions)))) }}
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
      {{- include "quorate.job" (dict "root" $ "secret" .secret "commands" .commands "hasBackups" true
          "affinity" $affinity "runsOnce" .isSuspended) | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
