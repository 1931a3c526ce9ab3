{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "quorate.metadata" (list . "") }}
spec:
  podSelector: {{- include "quorate.allNodes" . | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {{- include "quorate.allNodes" . | nindent 12 }}
      ports:
        - port: 7401
    - ports:
        - port: 7402
        {{- range include "quorate.clientPorts" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
{{- if (.Values.backup.run).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "quorate.metadata" (list . "backup") }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.backupSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7402
{{- end }}
{{- end }}
