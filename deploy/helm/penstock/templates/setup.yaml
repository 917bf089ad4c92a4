{{- if .Values.servers }}
{{- $role := list . "setup" }}
# Not among the arguments, because then a new storage node would restart the managers.
apiVersion: v1
kind: ConfigMap
{{ include "penstock.metadata" $role }}
data:
  settings.json: {{ dict "storage_nodes" (int .Values.storage.nodes) "replicas" (int .Values.storage.replicas) "backup_key" (ne .Values.backup.claim "") | toJson | quote }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "penstock.metadata" $role }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "penstock.metadata" $role }}
rules:
  # Kubernetes cannot limit this to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, update]
    resourceNames:
      {{- range list "mgmtd-invitation" "meta-invitation" "storage-invitation" "key" "backup-key" }}
      - {{ $.Release.Name }}-{{ . }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "penstock.metadata" $role }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-setup}
subjects: [{kind: ServiceAccount, name: {{ .Release.Name }}-setup, namespace: {{ .Release.Namespace | quote }}}]
{{- end }}
