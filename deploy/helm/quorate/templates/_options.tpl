{{/*
The options of `quorate serve`, by the keys of its configuration file. Takes the root context and a set of nodes. All pods of
the set have the same options.
*/}}
{{- define "quorate.options" -}}
{{- $set := last . }}
{{- with first . }}
{{- $domain := include "quorate.domain" . }}
{{- $any := ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- $listed := list }}
{{- range include "quorate.initialPods" . | fromJsonArray }}
{{- $listed = append $listed (printf "%s=%s.%s:7401" . . $domain) }}
{{- end }}
{{- $options := dict
    "name" "$(POD)"
    "data_dir" "/data"
    "auto_join" true
    "join" (print $domain ":7401")
    "initial_cluster" (join "," $listed)
    "initial_cluster_token" (print .Release.Namespace "." .Release.Name)
    "listen_node" (print $any ":7401")
    "listen_http" (print $any ":7402")
    "advertise_node" (print "$(POD)." $set.domain ":7401") }}
{{- range $name, $port := include "quorate.clientPorts" . | fromYaml }}
{{- $_ := set $options (print "listen_" $name) (printf "%s:%d" $any (int $port)) }}
{{- if ne $name "api" }}
{{- $_ := set $options (print "advertise_" $name) (printf "$(POD).%s:%d" $set.domain (int $port)) }}
{{- end }}
{{- end }}
{{- if eq .Values.tls.mode "none" }}
{{- $_ := set $options "insecure" true }}
{{- end }}
{{- if (.Values.tls.external).secret }}
{{- $_ := set $options "external_tls_dir" "/external-tls" }}
{{- end }}
{{- with .Values.engine }}
{{- $_ := set $options "engine" . }}
{{- end }}
{{- with .Values.auditWrites }}
{{- /* Kubernetes would replace $(NAME) in a prefix with a variable. */}}
{{- $_ := set $options "audit_writes" (join "," . | replace "$" "$$") }}
{{- end }}
{{- range $key, $_ := .Values.config }}
{{- if or (hasKey $options $key) (has $key (list "tls_dir" "tls_name" "external_tls_dir" "insecure" "engine" "listen_api" "listen_etcd")) }}
{{- fail (printf "config.%s: the chart sets this option from other values; remove it" $key) }}
{{- end }}
{{- end }}

{{- /* The following options can be changed in `config`. */}}
{{- $_ := set $options "shutdown_delay" "5s" }}
{{- $limit := dig "limits" "memory" "" (.Values.resources | default dict) }}
{{- $mebibytes := mul (regexFind "^[0-9]+" $limit | atoi) (ternary 1024 1 (hasSuffix "Gi" $limit)) }}
{{- if gt $mebibytes 1024 }}
{{- /* sled uses 2.6 times its cache, and has two caches during a rewrite. */}}
{{- $divisor := ternary 5 10 (eq (.Values.engine | default "") "fjall") }}
{{- $_ := set $options "cache_bytes" (printf "%dMiB" (add 64 (div (sub $mebibytes 1024) $divisor))) }}
{{- end }}
{{- range $key, $value := .Values.config }}
{{- $_ := set $options $key $value }}
{{- end }}
{{- if eq .Values.tls.mode "none" }}
{{- $names := append (include "quorate.hostNames" (list . $set) | fromJsonArray) .Values.config.allowed_hosts }}
{{- $_ := set $options "allowed_hosts" (compact $names | join ",") }}
{{- end }}
{{- $use := ternary "use=reads" "" (eq $set.component "reads") }}
{{- $_ := set $options "labels" (list "zone=$(ZONE)" $use .Values.config.labels | compact | join ",") }}
{{- toJson $options }}
{{- end }}
{{- end }}

{{/* The place of the backups, and the option for their keys. */}}
{{- define "quorate.backupArguments" -}}
{{- $arguments := list (.Values.backup.bucket | default "/backups") }}
{{- if .Values.backup.keySecret }}
{{- $arguments = append $arguments "--key-file=/keys/backup.keys" }}
{{- end }}
{{- toJson $arguments }}
{{- end }}
