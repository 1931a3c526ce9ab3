{{- if .Values.monitoring.serviceMonitor -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "quorate.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* The headless Service, which also lists pods that are not ready. */}}
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  endpoints:
    - port: http
      {{- if ne .Values.tls.mode "none" }}
      {{- $secret := print .Release.Name "-user-prometheus" }}
      scheme: https
      tlsConfig:
        serverName: node.quorate
        ca:
          secret: {name: {{ $secret }}, key: ca.crt}
        cert:
          secret: {name: {{ $secret }}, key: tls.crt}
        keySecret: {name: {{ $secret }}, key: tls.key}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        - {action: replace, targetLabel: cluster, replacement: {{ quote .Release.Name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
