apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driverName }}
  labels: {{- include "penstock.labels" (list . "driver") | nindent 4 }}
spec:
  attachRequired: false
  # Only with this does the driver learn that a volume is inline, which means the socket for rings.
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent, Ephemeral]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ include "penstock.className" . | quote }}
  labels: {{- include "penstock.labels" (list . "driver") | nindent 4 }}
provisioner: {{ .Values.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
mountOptions: {{ toJson .Values.storageClass.mountOptions }}
{{- with .Values.storageClass.parameters }}
parameters:
  {{- range $name, $value := . }}
  {{ $name }}: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}
  {{- end }}
{{- end }}
{{- if .Values.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ include "penstock.className" . | quote }}
  labels: {{- include "penstock.labels" (list . "driver") | nindent 4 }}
driver: {{ .Values.driverName }}
deletionPolicy: Delete
{{- end }}
