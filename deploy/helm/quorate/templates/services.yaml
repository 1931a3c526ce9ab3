{{- $ports := include "quorate.clientPorts" . | fromYaml }}
{{- range include "quorate.nodeSets" . | fromJsonArray }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (list $ .suffix) }}
spec:
  selector: {{- include "quorate.selector" (list $ .) | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (list $ .suffix "nodes") }}
    app.kubernetes.io/component: {{ .component }}
spec:
  clusterIP: None
  {{- /* A pod becomes ready only after the others have reached it by its name. */}}
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" (list $ .) | nindent 4 }}
  ports:
    - {name: node, port: 7401, targetPort: node}
    - {name: http, port: 7402, targetPort: http}
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
{{- end }}
