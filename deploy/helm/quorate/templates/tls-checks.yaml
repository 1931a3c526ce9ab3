{{- /* Renders nothing. Refuses the combinations of values that would lock clients out, or trust the wrong ones. */}}
{{- $tls := .Values.tls }}
{{- $external := ($tls.external).secret }}
{{- if and $external (eq $tls.mode "none") }}
{{- fail "tls.external.secret needs another tls.mode than none" }}
{{- end }}
{{- if and $tls.issuerRef (not (and $tls.name (eq $tls.mode "certManager"))) }}
{{- fail "tls.issuerRef needs tls.name and tls.mode=certManager" }}
{{- end }}
{{- if and $tls.name (ne $tls.mode "existing") (not ($tls.issuerRef).name) }}
{{- fail "tls.name needs tls.mode=existing, or tls.mode=certManager with tls.issuerRef.name" }}
{{- end }}
{{- range $name, $user := .Values.users }}
{{- with $user.certificate }}
{{- if and (hasPrefix "external:" .) (not $tls.name) (not $external) }}
{{- fail (printf "users.%s.certificate needs tls.external.secret or tls.name" $name) }}
{{- end }}
{{- if and (or $tls.name (ne $tls.mode "existing")) (not (hasPrefix "external:" .)) }}
{{- fail (printf "users.%s.certificate: a name of a company's CA begins with external:" $name) }}
{{- end }}
{{- end }}
{{- end }}
