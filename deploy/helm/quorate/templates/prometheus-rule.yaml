{{- if .Values.monitoring.rules }}
{{- $groups := (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
{{- if (.Values.backup.run).enabled }}
{{- $group := first (.Files.Get "files/backup-alerts.yaml" | fromYaml).groups }}
{{- $rules := list }}
{{- range $group.rules }}
{{- if or (ne .alert "QuorateBackupUnproved") (ne (get $.Values.backup.run "prove") "never") }}
{{- $rules = append $rules . }}
{{- end }}
{{- end }}
{{- $groups = append $groups (set $group "rules" $rules) }}
{{- end }}
{{- /* Limit each metric to this release. Otherwise two releases would raise every alert twice. */}}
{{- $own := printf "${1}{namespace=%q,cluster=%q}" .Release.Namespace .Release.Name }}
{{- range $groups }}
{{- range .rules }}
{{- $_ := set . "expr" (regexReplaceAll "\\b(up|quorate_\\w+)\\b" .expr $own | replace "}{" ",") }}
{{- end }}
{{- end }}
{{- if .Values.backup.enabled }}
{{- $job := printf "{namespace=%q,cronjob=\"%s-backup\"}" .Release.Namespace .Release.Name }}
{{- $last := printf "max(kube_cronjob_status_last_successful_time%s) or max(kube_cronjob_created%s)" $job $job }}
{{- $groups = append $groups (dict "name" "quorate-backup" "rules" (list (dict
    "alert" "QuorateBackupMissing"
    "expr" (printf "time() - (%s) > %d * 3600" $last (int .Values.backup.alertAfterHours))
    "labels" (dict "severity" "warning" "namespace" .Release.Namespace "cluster" .Release.Name)
    "annotations" (dict
        "summary" "There has been no complete backup for {{ $value | humanizeDuration }}"
        "description" (printf "The logs of the Jobs of the CronJob %s-backup say why." .Release.Name))))) }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "quorate.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
