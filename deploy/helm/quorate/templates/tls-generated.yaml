{{- if eq .Values.tls.mode "generated" }}
{{- /* Secrets that exist are used again. A certificate is replaced only if it is missing, or comes from another CA. */}}
{{- $days := 3650 }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (print .Release.Name "-ca")).data }}
{{- $ca := dict }}
{{- if $stored }}
{{- $ca = buildCustomCert (get $stored "tls.crt") (get $stored "tls.key") }}
{{- else }}
{{- $ca = genCA (include "quorate.generatedCaName" .) $days }}
{{- end -}}
apiVersion: v1
kind: Secret
{{ include "quorate.metadata" (list . "ca") }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- $holders := dict }}
{{- range include "quorate.nodeSets" . | fromJsonArray }}
{{- $names := include "quorate.nodeNames" (list $ .) | fromJsonArray }}
{{- $_ := set $holders (list .suffix "node" | compact | join "-") (list "node.quorate" $names) }}
{{- end }}
{{- range $user := include "quorate.usersWithSecrets" . | fromJsonArray }}
{{- $_ := set $holders (print "user-" $user) (list $user list) }}
{{- end }}
{{- range $secret, $names := $holders }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace (print $.Release.Name "-" $secret)).data | default dict }}
{{- if ne (get $data "ca.crt") (b64enc $ca.Cert) }}
{{- $issued := genSignedCert (first $names) nil (last $names) $days $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
{{ include "quorate.metadata" (list $ $secret) }}
type: kubernetes.io/tls
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
