{{- /* The rule that gives the pods of RELEASE-reads a read replica of each shard, and no voters. */}}
{{- if int (.Values.readReplicas).nodes }}
{{- if lt (int .Values.replicas) 3 }}
{{- /* Until the rule is set, these pods would fill the vacant places of voters, and then keep them. */}}
{{- fail "readReplicas.nodes: read replicas need three other pods for the voters; set replicas to 3 or more" }}
{{- end }}
{{- if regexMatch "(^|,) *use=" (.Values.config.labels | default "") }}
{{- fail "config.labels: the chart uses the label `use` for read replicas; choose another name" }}
{{- end }}
{{- /*
The Job stays as the record that the rule was set. So later upgrades keep what an administrator has changed in the rule, and
the upgrade after a failed installation still sets it.
*/}}
{{- $job := lookup "batch/v1" "Job" .Release.Namespace (print .Release.Name "-reads-rule") }}
{{- $isTurnedOn := eq (include "quorate.formerReadPods" .) "0" }}
{{- $isDue := or .Release.IsInstall $isTurnedOn (not (dig "status" "succeeded" 0 $job)) }}
{{- if and $isDue (dig "setRule" true .Values.readReplicas) }}
{{- $commands := list
    (list "wait" (list "status" "--wait=600"))
    (list "rule" (list "rule" "set" "" "--forbid=use=reads" "--read-replicas=all:use=reads")) -}}
apiVersion: batch/v1
kind: Job
{{ include "quorate.metadata" (list . "reads-rule") }}
  annotations:
    {{- /* In a running cluster, the rule precedes the new pods, so that no voter moves to them. */}}
    helm.sh/hook: post-install,{{ ternary "pre-upgrade" "post-upgrade" $isTurnedOn }}
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "quorate.job" (dict "root" . "secret" "node" "commands" $commands) | nindent 2 }}
{{- end }}
{{- end }}
