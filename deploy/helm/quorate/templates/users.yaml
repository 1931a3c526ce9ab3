{{- /* Makes the users that have the release's mark equal to the values. A certificate stays valid when its Secret is gone. */}}
{{- $users := include "quorate.users" . | fromJson }}
{{- $prunes := include "quorate.prunesUsers" . }}
{{- if or $users $prunes }}
{{- /* A standby or a restore can bring the users of another release. */}}
{{- $mark := printf "@helm.%s.%s" .Release.Name .Release.Namespace | trunc 64 }}
{{- $commands := list (list "wait" (list "status" "--wait=600")) }}
{{- if and $users (not $.Values.acceptCertified) }}
{{- /* First, since the cluster refuses its first user while the certificates of the next ones are connected. */}}
{{- $commands = append $commands (list "refuse-others" (list "user" "delete" "certified")) }}
{{- end }}
{{- if $prunes }}
{{- /* Before the other users, one of which may get the certificate of a deleted one. */}}
{{- $prune := list "user" "prune" (print "--role=" $mark) }}
{{- range keys $users | sortAlpha }}
{{- $prune = append $prune (print "--keep=" .) }}
{{- end }}
{{- $commands = append $commands (list "prune" $prune) }}
{{- end }}
{{- if $users }}
{{- $commands = append $commands (list "mark" (list "role" "set" $mark)) }}
{{- end }}
{{- range $name, $user := $users }}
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
{{- $set := list "user" "set" $name "--create" (print "--role=" $name) (print "--role=" $mark) }}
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
    helm.sh/hook: {{ if $users }}post-install,{{ end }}post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (dict "root" $ "secret" "node" "commands" $commands) | nindent 2 }}
{{- end }}
