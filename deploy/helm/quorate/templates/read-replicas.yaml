{{- /* The rule that gives the pods of RELEASE-reads a read replica of each shard, and no voters. */}}
{{- if int (.Values.readReplicas).nodes }}
{{- if lt (int .Values.replicas) 3 }}
{{- /* Until the rule is set, these pods would fill the vacant places of voters, and then keep them. */}}
{{- fail "readReplicas.nodes: read replicas need three other pods for the voters; set replicas to 3 or more" }}
{{- end }}
{{- if regexMatch "(^|,) *use=" (.Values.config.labels | default "") }}
{{- fail "config.labels: the chart uses the label `use` for read replicas; choose another name" }}
{{- end }}
{{- $isTurnedOn := eq (include "quorate.formerReadPods" .) "0" }}
{{- $commands := list
    (list "wait" (list "status" "--wait=600"))
    (list "rule" (list "rule" "set" "" "--if-absent" "--forbid=use=reads" "--read-replicas=all:use=reads")) -}}
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (list . "reads-rule") }}
  annotations:
    {{- /* In a running cluster, the rule precedes the new pods, so that no voter moves to them. */}}
    helm.sh/hook: post-install,{{ ternary "pre-upgrade" "post-upgrade" $isTurnedOn }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (dict "root" . "secret" "node" "commands" $commands) | nindent 2 }}
{{- end }}
