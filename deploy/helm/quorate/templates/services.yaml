{{- $ports := include "quorate.clientPorts" . | fromYaml -}}
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (list . "") }}
spec:
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
---
apiVersion: v1
kind: Service
{{ include "quorate.metadata" (list . "nodes") }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  {{- /* A pod becomes ready only after the others have reached it by its name. */}}
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - {name: node, port: 7401, targetPort: node}
    - {name: http, port: 7402, targetPort: http}
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
