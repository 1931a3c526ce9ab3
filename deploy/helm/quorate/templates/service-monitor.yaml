{{- if .Values.monitoring.serviceMonitor -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "quorate.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* The headless Services, which also list pods that are not ready. */}}
  selector: {{- include "quorate.allNodes" . | nindent 4 }}
  endpoints:
    - port: http
      {{- if ne .Values.tls.mode "none" }}
      {{- $secret := print .Release.Name "-user-prometheus" }}
      scheme: https
      tlsConfig:
        serverName: {{ .Values.tls.name | default "node.quorate" }}
        ca:
          {{- if (.Values.tls.caConfigMap).name }}
          configMap: {name: {{ quote .Values.tls.caConfigMap.name }}, key: {{ .Values.tls.caConfigMap.key | default "ca.crt" | quote }}}
          {{- else }}
          secret: {name: {{ $secret }}, key: ca.crt}
          {{- end }}
        cert:
          secret: {name: {{ $secret }}, key: tls.crt}
        keySecret: {name: {{ $secret }}, key: tls.key}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        - {action: replace, targetLabel: cluster, replacement: {{ quote .Release.Name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if (.Values.backup.run).enabled }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (list . "backup") }}
    app.kubernetes.io/component: backup
spec:
  clusterIP: None
  selector: {{- include "quorate.backupSelector" . | nindent 4 }}
  ports:
    - {name: metrics, port: 7402, targetPort: metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "quorate.metadata" (list . "backup") }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "quorate.backupSelector" . | nindent 6 }}
  endpoints:
    - port: metrics
      relabelings:
        {{- /* In the job of the nodes, this pod would count as a node that is up, and hide QuorateClusterDown. */}}
        - {action: replace, targetLabel: job, replacement: quorate-backup}
        - {action: replace, targetLabel: cluster, replacement: {{ quote .Release.Name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
