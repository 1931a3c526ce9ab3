{{/* Names, labels and other small parts that several objects share. */}}

{{/* The labels that never change, and select the pods of nodes. */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* The same for the pod of `quorate backup run`. */}}
{{- define "quorate.backupSelector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: backup
{{- end }}

{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Takes the root context and the end of the name. Ends within the labels, so that the caller can add some. */}}
{{- define "quorate.metadata" -}}
{{- $root := index . 0 -}}
metadata:
  name: {{ list $root.Release.Name (index . 1) | compact | join "-" | quote }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $root | nindent 4 }}
{{- end }}

{{/* The DNS name with the addresses of all pods. Each pod has a name below it. */}}
{{- define "quorate.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names of the pods that form the cluster. At most three, so that further scaling changes no pod. */}}
{{- define "quorate.initialPods" -}}
{{- $pods := list }}
{{- range until (min 3 .Values.replicas | int) }}
{{- $pods = append $pods (printf "%s-%d" $.Release.Name .) }}
{{- end }}
{{- toJson $pods }}
{{- end }}

{{/* The ports for clients by their names. */}}
{{- define "quorate.clientPorts" -}}
client: 7400
{{- if .Values.api.enabled }}
api: 7404
{{- end }}
{{- if .Values.etcd.enabled }}
etcd: 2379
{{- end }}
{{- end }}

{{/* The users of the values, and those that backups and Prometheus need. */}}
{{- define "quorate.users" -}}
{{- $users := deepCopy .Values.users }}
{{- if ne .Values.tls.mode "none" }}
{{- if or .Values.backup.enabled (.Values.backup.run).enabled }}
{{- $_ := set $users "backup" (dict "allKeys" true "read" true "level" "operate") }}
{{- end }}
{{- if .Values.monitoring.serviceMonitor }}
{{- $_ := set $users "prometheus" dict }}
{{- end }}
{{- else if $users }}
{{- fail "users need TLS; remove them, or choose another tls.mode than none" }}
{{- end }}
{{- toJson $users }}
{{- end }}

{{- define "quorate.generatedCaName" -}}
Quorate CA {{ .Release.Namespace }}.{{ .Release.Name }}
{{- end }}

{{/* The names in the certificate of the nodes. The first one makes it a node certificate. */}}
{{- define "quorate.nodeNames" -}}
{{- $service := printf "%s.%s" .Release.Name .Release.Namespace }}
{{- $domain := include "quorate.domain" . }}
{{- $names := list "node.quorate" "localhost" .Release.Name $service (print $service ".svc")
    (print $service ".svc." .Values.clusterDomain) $domain (print "*." $domain) }}
{{- concat $names (.Values.tls.extraNames | default list) | toJson }}
{{- end }}
