{{- /* For `helm test`: checks that each group has a leader, and writes, reads and deletes a key through the Service. */}}
{{- $key := "quorate/helm-test" }}
{{- /* Right after a new installation, DNS can still have the address of the former Service for 30 seconds. */}}
{{- $commands := list
    (list "status" (list "status" "--wait=60"))
    (list "put" (list "put" $key "written"))
    (list "get" (list "get" $key))
    (list "delete" (list "delete" $key)) }}
{{- $service := printf "%s.%s.svc.%s:7400" .Release.Name .Release.Namespace .Values.clusterDomain -}}
apiVersion: v1
kind: Pod
{{ include "quorate.metadata" (list . "test") }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    {{- /* The pod stays after a success too: Helm 3 would delete it before `helm test --logs` reads its log. */}}
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "quorate.clientPod" (dict "root" . "secret" "node" "commands" $commands "endpoints" $service) | trim | nindent 2 }}
