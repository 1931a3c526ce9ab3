{{- if .Values.monitoring.dashboard -}}
apiVersion: v1
kind: ConfigMap
{{ include "quorate.metadata" (list . "dashboard") }}
    {{- merge (dict) .Values.monitoring.labels (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  quorate.json: {{ .Files.Get "files/dashboard.json" | fromJson | toJson | quote }}
{{- end }}
