{{- if eq .Values.tls.mode "certManager" -}}
{{- $tlsName := .Values.tls.name }}
{{- $key := "{algorithm: ECDSA}" }}
{{- with .Values.tls.privateKey }}
{{- /* Without rotation, cert-manager does not replace a stored key of another kind. */}}
{{- $key = merge (dict) . (dict "algorithm" "ECDSA" "rotationPolicy" "Always") | toJson }}
{{- end }}
{{- $issuer := printf "{name: %s-ca}" .Release.Name }}
{{- if $tlsName }}
{{- $issuer = toJson .Values.tls.issuerRef }}
{{- else }}
{{- /* The release has a CA of its own, because a certificate of that CA can give access to all keys. */ -}}
{{- $name := print "Quorate CA " .Release.Name }}
{{- $algorithm := "ECDSA" }}
{{- /* A CA from the mode `generated` keeps its key and its name, so that the certificates in use stay valid. */}}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (print .Release.Name "-ca")).data | default dict }}
{{- if get $stored "tls.key" | b64dec | contains "RSA PRIVATE KEY" }}
{{- /* cert-manager refuses longer names. */}}
{{- $name = include "quorate.generatedCaName" . | trunc 64 }}
{{- $algorithm = "RSA" }}
{{- end -}}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "quorate.metadata" (list . "self-signed") }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "quorate.metadata" (list . "ca") }}
spec:
  secretName: {{ .Release.Name }}-ca
  commonName: {{ $name }}
  isCA: true
  {{- /* cert-manager does not renew the certificates that an earlier key has signed. */}}
  duration: 87600h
  privateKey: {algorithm: {{ $algorithm }}, rotationPolicy: Never}
  issuerRef: {name: {{ .Release.Name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "quorate.metadata" (list . "ca") }}
spec:
  ca: {secretName: {{ .Release.Name }}-ca}
{{- end }}
{{- range include "quorate.nodeSets" . | fromJsonArray }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "quorate.metadata" (list $ .suffix "node") }}
spec:
  secretName: {{ .name }}-node
  commonName: {{ $tlsName | default "node.quorate" }}
  dnsNames: {{- include "quorate.nodeNames" (list $ .) | fromJsonArray | toYaml | nindent 4 }}
  usages: [digital signature, server auth, client auth]
  privateKey: {{ $key }}
  issuerRef: {{ $issuer }}
{{- end }}
{{- range $user := include "quorate.usersWithSecrets" . | fromJsonArray }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "quorate.metadata" (list $ (print "user-" $user)) }}
spec:
  secretName: {{ $.Release.Name }}-user-{{ $user }}
  {{- if $tlsName }}
  {{- /* The CA may issue a plain name such as `backup` to other programs too. */}}
  {{- $host := print $user "." $tlsName }}
  {{- if le (len $host) 64 }}
  commonName: {{ $host }}
  {{- end }}
  dnsNames: [{{ $host }}]
  {{- else }}
  commonName: {{ quote $user }}
  {{- end }}
  usages: [digital signature, client auth]
  privateKey: {{ $key }}
  issuerRef: {{ $issuer }}
{{- end }}
{{- end }}
