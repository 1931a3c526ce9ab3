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
{{- with $tls.privateKey }}
{{- if ne $tls.mode "certManager" }}
{{- fail "tls.privateKey needs tls.mode=certManager" }}
{{- end }}
{{- $sizes := ternary (list 2048 3072 4096) (list 256 384) (eq (.algorithm | default "") "RSA") }}
{{- if and .size (not (has (int .size) $sizes)) }}
{{- fail "tls.privateKey.size must be 2048, 3072 or 4096 with the algorithm RSA, and 256 or 384 with ECDSA" }}
{{- end }}
{{- end }}
{{- if and ($tls.caConfigMap).name (not (has $tls.mode (list "certManager" "existing"))) }}
{{- fail "tls.caConfigMap needs tls.mode=certManager or tls.mode=existing" }}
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
