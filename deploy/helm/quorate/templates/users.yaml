{{- with include "quorate.users" . | fromJson }}
{{- $commands := list (list "wait" (list "status" "--wait=600")) }}
{{- if not $.Values.acceptCertified }}
{{- /* First, since the cluster refuses its first user while the certificates of the next ones are connected. */}}
{{- $commands = append $commands (list "refuse-others" (list "user" "delete" "certified")) }}
{{- end }}
{{- range $name, $user := . }}
{{- $role := list "role" "set" $name (print "--level=" ($user.level | default "none")) }}
{{- $selections := compact (list $user.prefix $user.keyspace $user.allKeys) }}
{{- if ne (len $selections) (or $user.read $user.write | empty | ternary 0 1) }}
{{- fail (printf "users.%s: set read or write together with exactly one of prefix, keyspace and allKeys" $name) }}
{{- end }}
{{- range $field := list "prefix" "keyspace" }}
{{- with get $user $field }}
{{- /* Kubernetes would replace $(NAME) by a variable, and $$ by $. */}}
{{- $role = append $role (printf "--%s=%s" $field (replace "$" "$$" .)) }}
{{- end }}
{{- end }}
{{- range $field := list "allKeys" "read" "write" }}
{{- if get $user $field }}
{{- $role = append $role (print "--" (kebabcase $field)) }}
{{- end }}
{{- end }}
{{- $issued := ternary $name (print "external:" $name "." $.Values.tls.name) (empty $.Values.tls.name) }}
{{- $certificate := $user.certificate | default $issued | replace "$" "$$" }}
{{- $set := list "user" "set" $name "--create" (print "--role=" $name) }}
{{- if and $.Values.tls.name (not $user.certificate) }}
{{- /* The CA may not check common names. This name replaces the next one. */}}
{{- $set = append $set (print "--certificate=external:DNS:" $name "." $.Values.tls.name) }}
{{- end }}
{{- $set = append $set (print "--certificate=" $certificate) }}
{{- $commands = concat $commands (list (list (print "role-" $name) $role) (list (print "user-" $name) $set)) }}
{{- end -}}
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (list $ "users") }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (dict "root" $ "secret" "node" "commands" $commands) | nindent 2 }}
{{- end }}
