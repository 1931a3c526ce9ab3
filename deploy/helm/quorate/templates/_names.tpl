{{/* Names, labels and other small parts that several objects share. */}}

{{/*
The sets of nodes: the voters, and the read replicas if there are any. Each set has its own StatefulSet, Services and
certificate, so that adding read replicas changes no voter.
  suffix        what the names of its objects add to the name of the release
  name          the name of its StatefulSet
  component     the value of its label app.kubernetes.io/component
  pods          the number of its pods
  domain        the DNS name with the addresses of its pods
*/}}
{{- define "quorate.nodeSets" -}}
{{- $sets := list (dict "suffix" "" "name" .Release.Name "component" "node" "pods" .Values.replicas) }}
{{- /* After `helm upgrade --reuse-values` from a chart without readReplicas, any of its values can be missing. */}}
{{- with int (.Values.readReplicas).nodes }}
{{- $sets = append $sets (dict "suffix" "reads" "name" (print $.Release.Name "-reads") "component" "reads" "pods" .) }}
{{- end }}
{{- range $sets }}
{{- $_ := set . "domain" (printf "%s-nodes.%s.svc.%s" .name $.Release.Namespace $.Values.clusterDomain) }}
{{- end }}
{{- toJson $sets }}
{{- end }}

{{/* The labels that never change, and select the pods of a set of nodes. Takes the root context and the set. */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ (last .).component }}
{{- end }}

{{/* The same for the pod of `quorate backup run`. */}}
{{- define "quorate.backupSelector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: backup
{{- end }}

{{/* A label selector for the pods and the headless Services of all sets of nodes. */}}
{{- define "quorate.allNodes" -}}
matchLabels:
  app.kubernetes.io/name: quorate
  app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- if int (.Values.readReplicas).nodes }}
matchExpressions:
  - {key: app.kubernetes.io/component, operator: In, values: [node, reads]}
{{- else }}
  app.kubernetes.io/component: node
{{- end }}
{{- end }}

{{- define "quorate.labels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Takes the root context and further parts of the name. Ends within the labels, so that the caller can add some. */}}
{{- define "quorate.metadata" -}}
{{- $root := index . 0 -}}
metadata:
  name: {{ prepend (rest .) $root.Release.Name | compact | join "-" | quote }}
  namespace: {{ $root.Release.Namespace | quote }}
  labels:
    {{- include "quorate.labels" $root | nindent 4 }}
{{- end }}

{{/* The DNS name with the addresses of all voters. Each of their pods has a name below it. */}}
{{- define "quorate.domain" -}}
{{ (include "quorate.nodeSets" . | fromJsonArray | first).domain }}
{{- end }}

{{/* The names of the pods that form the cluster. At most three, so that further scaling changes no pod. */}}
{{- define "quorate.initialPods" -}}
{{- $pods := list }}
{{- range until (min 3 .Values.replicas | int) }}
{{- $pods = append $pods (printf "%s-%d" $.Release.Name .) }}
{{- end }}
{{- toJson $pods }}
{{- end }}

{{/* The number of pods for read replicas before this upgrade. */}}
{{- define "quorate.formerReadPods" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-reads") }}
{{- /* Another release may have that name. */}}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $running) .Release.Name }}
{{- $running.spec.replicas }}
{{- else if lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- 0 }}
{{- else }}
{{- /* An installation, or a tool without access to the cluster. */}}
{{- (.Values.readReplicas).scaleDownFrom | default (.Values.readReplicas).nodes | int }}
{{- end }}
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

{{/* Not empty if the cluster can have users, and the image has `quorate user prune`. */}}
{{- define "quorate.prunesUsers" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion | toString }}
{{- $isEarlier := and (regexMatch "^v?0\\.([0-9]|10|11)\\.[0-9]+$" $tag) (ne $tag .Chart.AppVersion) }}
{{- if and (ne .Values.tls.mode "none") (not $isEarlier) }}true{{ end }}
{{- end }}

{{/* The names of the users that get a certificate in a Secret. */}}
{{- define "quorate.usersWithSecrets" -}}
{{- $names := list }}
{{- range $name, $user := include "quorate.users" . | fromJson }}
{{- if not $user.certificate }}
{{- $names = append $names $name }}
{{- end }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{- define "quorate.generatedCaName" -}}
Quorate CA {{ .Release.Namespace }}.{{ .Release.Name }}
{{- end }}

{{/* The names in the certificate of a set of nodes. The first one makes it a node certificate. Takes the root context and the set. */}}
{{- define "quorate.nodeNames" -}}
{{- $root := first . }}
{{- $set := last . }}
{{- $service := printf "%s.%s" $set.name $root.Release.Namespace }}
{{- $names := list "node.quorate" "localhost" $set.name $service (print $service ".svc")
    (print $service ".svc." $root.Values.clusterDomain) $set.domain (print "*." $set.domain) }}
{{- /* A company's CA rarely issues the names inside of Kubernetes. */}}
{{- with $root.Values.tls.name }}
{{- $names = list . }}
{{- end }}
{{- concat $names ($root.Values.tls.extraNames | default list) | toJson }}
{{- end }}

{{/* The names of a pod and of its Services, which the console and the HTTP API accept without TLS. Takes the root context and the set. */}}
{{- define "quorate.hostNames" -}}
{{- $root := first . }}
{{- $set := last . }}
{{- $namespace := $root.Release.Namespace }}
{{- $names := list }}
{{- range list $set.name (print $set.name "-nodes") (print "$(POD)." $set.name "-nodes") }}
{{- $service := printf "%s.%s.svc" . $namespace }}
{{- $names = concat $names (list . (print . "." $namespace) $service (print $service "." $root.Values.clusterDomain)) }}
{{- end }}
{{- toJson $names }}
{{- end }}
