{{- if .Values.servers }}
{{- if lt (int .Values.storage.nodes) (int .Values.storage.replicas) }}
{{- fail (printf "storage.nodes is %v, but each of the %v replicas needs a node of its own; raise it, or lower storage.replicas" .Values.storage.nodes .Values.storage.replicas) }}
{{- end }}
{{- $release := .Release.Name }}
{{- range $name, $port := dict "mgmtd" 7400 "meta" 7401 "storage" (int .Values.storage.port) }}
{{- $role := list $ $name }}
{{- $own := index $.Values $name }}
{{- $isManager := eq $name "mgmtd" }}
{{- $isStorage := eq $name "storage" }}
{{- $isLocal := and $isStorage (not $own.openAdminPort) }}
---
apiVersion: v1
kind: Service
{{ include "penstock.metadata" $role }}
spec:
  clusterIP: None
  # Managers must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "penstock.labels" $role | nindent 4 }}
  ports: [{name: admin, port: {{ add $port 10 }}}]
{{- if not $isStorage }}
---
# Storage nodes have the network of their machine, to which no such policy applies. So their admin port is on its loopback address.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "penstock.metadata" $role }}
spec:
  podSelector:
    matchLabels: {{- include "penstock.labels" $role | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: {{ $port }}}]
    - ports: [{port: {{ add $port 10 }}}]
      from: {{ concat (list (dict "podSelector" (dict))) ($.Values.adminPortPeers | default (list)) | toJson }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "penstock.metadata" $role }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "penstock.labels" $role | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "penstock.metadata" $role }}
spec:
  replicas: {{ ternary $own.nodes $own.replicas $isStorage | int }}
  serviceName: {{ $release }}-{{ $name }}
  podManagementPolicy: Parallel
  {{- include "penstock.pods" $role | nindent 2 }}
    spec:
      {{- include "penstock.placement" (list $ $own) | nindent 6 }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "penstock.labels" $role | nindent 18 }}
      priorityClassName: {{ include "penstock.clusterClass" $ | quote }}
      terminationGracePeriodSeconds: 120
      # The default profile forbids io_uring.
      securityContext: {seccompProfile: {type: {{ ternary "Unconfined" "RuntimeDefault" $isStorage }}}}
      automountServiceAccountToken: {{ $isManager }}
      {{- if $isManager }}
      serviceAccountName: {{ $release }}-setup
      {{- else if $isStorage }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      containers:
        - name: {{ $name }}
          {{- include "penstock.image" $ | nindent 10 }}
          {{- if $isManager }}
          command:
            - sh
            - -ec
            - |
              # Only the first manager of a new installation creates a cluster. After the loss of its volume, it joins like the others.
              until [ -e /var/lib/penstock/mgmtd/config.toml ] || [ -e /etc/penstock/invitation ]; do
                if [ "$POD" = {{ $release }}-mgmtd-0 ]; then
                  penstock mgmtd "$@" --bootstrap --no-start{{ if $.Values.trustedNetwork }} --trusted-network{{ end }}
                else
                  echo "waiting for the Secret {{ $release }}-mgmtd-invitation"
                  sleep 2
                fi
              done
              if [ -e /etc/penstock/invitation ]; then
                PENSTOCK_JOIN=`cat /etc/penstock/invitation`
                export PENSTOCK_JOIN
              fi
              exec penstock mgmtd "$@"
            - sh
          {{- else }}
          command: [penstock, {{ $name }}]
          {{- end }}
          args:
            - --data=/var/lib/penstock/{{ $name }}
            - --name=$(POD)
            - --listen={{ if $own.networks }}0.0.0.0{{ else }}$(IP){{ end }}:{{ $port }}
            - --admin-listen={{ ternary "127.0.0.1" "$(IP)" $isLocal }}:{{ add $port 10 }}
            {{- if $isManager }}
            - --advertise=$(POD).{{ $release }}-mgmtd.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:{{ $port }}
            {{- else if $isStorage }}
            {{- /* A node stores this option, so without any it would keep the networks of an earlier start. */}}
            {{- range $own.networks | default (list (printf "$(IP):%d" $port)) }}
            - --advertise={{ . }}
            {{- end }}
            {{- range until (int $own.disks) }}
            - --disk=/disks/{{ . }}
            {{- end }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- if not $isManager }}
            - {name: PENSTOCK_JOIN, valueFrom: {secretKeyRef: {name: {{ $release }}-{{ $name }}-invitation, key: invitation}}}
            {{- end }}
            {{- with $own.env }}
            {{- include "penstock.variables" . | trim | nindent 12 }}
            {{- end }}
          ports:
            - {name: requests, containerPort: {{ $port }}}
            - {name: admin, containerPort: {{ add $port 10 }}}
          # It says whether the next server may stop. There is no liveness probe, because a restart helps no server that waits for others.
          readinessProbe: {httpGet: {path: /readyz, port: admin{{ if $isLocal }}, host: 127.0.0.1{{ end }}}, periodSeconds: 2, timeoutSeconds: 5}
          resources: {{ toJson $own.resources }}
          {{- if and $isStorage $.Values.rdma }}
          securityContext: {privileged: true}
          {{- else if $isStorage }}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {add: [IPC_LOCK]}}
          {{- else }}
          securityContext: {allowPrivilegeEscalation: false}
          {{- end }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/penstock}
            {{- if $isManager }}
            - {name: invitation, mountPath: /etc/penstock, readOnly: true}
            {{- else if $isStorage }}
            {{- range until (int $own.disks) }}
            - {name: disk-{{ . }}, mountPath: /disks/{{ . }}}
            {{- end }}
            {{- if $.Values.rdma }}
            - {name: infiniband, mountPath: /dev/infiniband}
            {{- end }}
            {{- end }}
        {{- if $isManager }}
        - name: setup
          {{- include "penstock.image" $ | nindent 10 }}
          command: [penstock-csi, setup]
          args:
            - --data=/var/lib/penstock/mgmtd
            - --pod=$(POD)
            - --release={{ $release }}
            - --settings=/etc/penstock/settings.json
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {requests: {cpu: 10m, memory: 32Mi}}
          securityContext: {allowPrivilegeEscalation: false}
          volumeMounts:
            - {name: state, mountPath: /var/lib/penstock}
            - {name: settings, mountPath: /etc/penstock, readOnly: true}
      volumes:
        - {name: invitation, secret: {secretName: {{ $release }}-mgmtd-invitation, optional: true, defaultMode: 256}}
        - {name: settings, configMap: {name: {{ $release }}-setup}}
        {{- else if and $isStorage $.Values.rdma }}
      volumes:
        - {name: infiniband, hostPath: {path: /dev/infiniband, type: Directory}}
        {{- end }}
  volumeClaimTemplates:
    {{- include "penstock.claim" (list $ "state" $.Values.stateClass $own.stateSize) | nindent 4 }}
    {{- if $isStorage }}
    {{- range until (int $own.disks) }}
    {{- include "penstock.claim" (list $ (printf "disk-%d" .) $own.class $own.diskSize) | nindent 4 }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
