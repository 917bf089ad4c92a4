{{/* The templates with a role take (list $ ROLE). */}}

{{- define "penstock.labels" -}}
app.kubernetes.io/name: penstock
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "penstock.metadata" -}}
metadata:
  name: {{ (first .).Release.Name }}-{{ last . }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels: {{- include "penstock.labels" . | nindent 4 }}
{{- end }}

{{/* The selector of a workload, and the beginning of its template. */}}
{{- define "penstock.pods" -}}
selector:
  matchLabels: {{- include "penstock.labels" . | nindent 4 }}
template:
  metadata:
    labels: {{- include "penstock.labels" . | nindent 6 }}
    {{- if eq (last .) "mgmtd" }}
    annotations: {kubectl.kubernetes.io/default-container: mgmtd}
    {{- end }}
{{- end }}

{{/* Where the pods of a role run. It takes (list $ VALUES_OF_THE_ROLE). */}}
{{- define "penstock.placement" -}}
imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
nodeSelector: {{ toJson (merge (dict "kubernetes.io/os" "linux") (last .).nodeSelector) }}
tolerations: {{ toJson (last .).tolerations }}
enableServiceLinks: false
{{- end }}

{{/* The priority classes. The defaults are repeated here, because `helm upgrade --reuse-values` does not add new values. */}}
{{- define "penstock.clusterClass" -}}
{{ dig "clusterClass" "system-cluster-critical" (.Values.priority | default (dict)) }}
{{- end }}

{{- define "penstock.nodeClass" -}}
{{ dig "nodeClass" "system-node-critical" (.Values.priority | default (dict)) }}
{{- end }}

{{/* The entries of `env` for a map of variables. */}}
{{- define "penstock.variables" -}}
{{- range $name, $value := . }}
{{- if has $name (list "POD" "IP" "PENSTOCK_JOIN") }}
{{- fail (printf "the chart sets the variable %s itself, so remove it from env; storage.networks chooses the addresses" $name) }}
{{- end }}
- {name: {{ quote $name }}, value: {{ toJson $value }}}
{{- end }}
{{- end }}

{{- define "penstock.image" -}}
image: {{ required "there is no public image yet; build one with deploy/Containerfile, and name it with --set image=IMAGE" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
{{- end }}

{{- define "penstock.unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{- define "penstock.directory" -}}
{{ .Values.kubeletDir }}/plugins/{{ .Values.driverName }}
{{- end }}

{{- define "penstock.className" -}}
{{ .Values.storageClass.name | default .Release.Name }}
{{- end }}

{{- define "penstock.keySecret" -}}
{{- if .Values.servers -}}
{{ if .Values.keySecret }}{{ fail "with servers, the chart makes its own key; set servers=false, or leave keySecret out" }}{{ end -}}
{{ .Release.Name }}-key
{{- else -}}
{{ required "with servers=false, keySecret must name a Secret with the file cluster.toml" .Values.keySecret }}
{{- end }}
{{- end }}

{{/* A claim of a server. It takes (list $ NAME CLASS SIZE). */}}
{{- define "penstock.claim" -}}
{{- if eq (index . 2) (include "penstock.className" (first .)) }}
{{- fail "servers cannot store their data in the file system that they serve; choose another stateClass and storage.class" }}
{{- end -}}
- metadata: {name: {{ index . 1 }}}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with index . 2 }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources: {requests: {storage: {{ index . 3 | quote }}}}
{{- end }}
