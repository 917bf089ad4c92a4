{{- $role := list . "controller" }}
{{- $global := printf "%s-%s-controller" .Release.Namespace .Release.Name }}
apiVersion: apps/v1
kind: Deployment
{{ include "penstock.metadata" $role }}
spec:
  replicas: 1
  {{- include "penstock.pods" $role | nindent 2 }}
    spec:
      {{- include "penstock.placement" (list . .Values.controller) | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-controller
      priorityClassName: {{ include "penstock.clusterClass" . | quote }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: driver
          {{- include "penstock.image" . | nindent 10 }}
          {{- include "penstock.unprivileged" . | nindent 10 }}
          command: [penstock-csi, controller]
          args:
            - --endpoint=unix:///csi/csi.sock
            - --driver-name={{ .Values.driverName }}
            - --cluster=/etc/penstock/cluster.toml
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: key, mountPath: /etc/penstock, readOnly: true}
        {{- range $sidecar := list "provisioner" "resizer" (ternary "snapshotter" "" .Values.snapshots) | compact }}
        - name: {{ $sidecar }}
          image: {{ index $.Values.sidecars $sidecar | quote }}
          {{- include "penstock.unprivileged" $ | nindent 10 }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            # Longer than the 10 s after which the driver says why it cannot answer.
            - --timeout=30s
            - --kube-api-qps=100
            - --kube-api-burst=200
            {{- if eq $sidecar "provisioner" }}
            - --extra-create-metadata
            {{- else if eq $sidecar "resizer" }}
            # Volumes grow while they are used, so it need not watch all pods.
            - --handle-volume-inuse-error=false
            {{- end }}
          resources: {requests: {cpu: 10m, memory: 64Mi}}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: key, secret: {secretName: {{ include "penstock.keySecret" . | quote }}, defaultMode: 288}}
---
apiVersion: v1
kind: ServiceAccount
{{ include "penstock.metadata" $role }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels: {{- include "penstock.labels" $role | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  {{- if .Values.snapshots }}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses, volumesnapshots], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  labels: {{- include "penstock.labels" $role | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }}}
subjects: [{kind: ServiceAccount, name: {{ .Release.Name }}-controller, namespace: {{ .Release.Namespace | quote }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "penstock.metadata" $role }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "penstock.metadata" $role }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-controller}
subjects: [{kind: ServiceAccount, name: {{ .Release.Name }}-controller, namespace: {{ .Release.Namespace | quote }}}]
