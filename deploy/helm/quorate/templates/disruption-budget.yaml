{{- range include "quorate.nodeSets" . | fromJsonArray }}
{{- if gt (int .pods) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "quorate.metadata" (list $ .suffix) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorate.selector" (list $ .) | nindent 6 }}
{{- end }}
{{- end }}
