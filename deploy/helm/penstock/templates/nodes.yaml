{{- $directory := include "penstock.directory" . }}
# The two pods of a node keep the mount alive for each other. Never delete both at once.
apiVersion: apps/v1
kind: DaemonSet
{{ include "penstock.metadata" (list . "mount") }}
spec:
  # The new pod takes the mount over from the old one, so it must have no fixed port.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}}
  {{- include "penstock.pods" (list . "mount") | nindent 2 }}
    spec:
      {{- include "penstock.placement" (list . .Values.mount) | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: {{ include "penstock.nodeClass" . | quote }}
      # For RDMA.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # For interrupts, the groups of programs, and rings.
      hostPID: true
      # Without another holder, it unmounts, which can wait for storage nodes.
      terminationGracePeriodSeconds: 120
      containers:
        - name: mount
          {{- include "penstock.image" . | nindent 10 }}
          securityContext: {privileged: true}
          command: [penstock, mount]
          args:
            - {{ $directory }}/mount
            - --foreground
            - --holders={{ $directory }}/holders
            - --ready-file=/tmp/ready
            - --cluster=/etc/penstock/cluster.toml
            {{- if .Values.mount.discardUnwritten }}
            - --discard-unwritten
            {{- end }}
            {{- with .Values.mount.options }}
            - -o
            - {{ quote . }}
            {{- end }}
          {{- with .Values.mount.env }}
          env: {{- include "penstock.variables" . | trim | nindent 12 }}
          {{- end }}
          readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 5, timeoutSeconds: 5}
          resources: {requests: {{ toJson .Values.mount.requests }}}
          volumeMounts:
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: rings, mountPath: /run/penstock}
            - {name: key, mountPath: /etc/penstock, readOnly: true}
      volumes:
        - {name: kubelet, hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}}
        - {name: rings, hostPath: {path: {{ $directory }}/rings, type: DirectoryOrCreate}}
        - {name: key, secret: {secretName: {{ include "penstock.keySecret" . | quote }}, defaultMode: 256}}
---
apiVersion: apps/v1
kind: DaemonSet
{{ include "penstock.metadata" (list . "node") }}
spec:
  # No surge, because the old pod would remove the sockets of the new one.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 10%}}
  {{- include "penstock.pods" (list . "node") | nindent 2 }}
    spec:
      {{- include "penstock.placement" (list . .Values.mount) | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: {{ include "penstock.nodeClass" . | quote }}
      containers:
        - name: driver
          {{- include "penstock.image" . | nindent 10 }}
          securityContext: {privileged: true}
          command: [penstock-csi, node]
          args:
            - --endpoint=unix://{{ $directory }}/csi.sock
            - --registry={{ .Values.kubeletDir }}/plugins_registry
            - --driver-name={{ .Values.driverName }}
            - --node-id=$(NODE)
            - --directory={{ $directory }}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {requests: {cpu: 10m, memory: 32Mi}}
          volumeMounts:
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
      volumes:
        - {name: kubelet, hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}}
