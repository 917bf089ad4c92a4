# Mounts a cluster at /mnt/penstock on each node of Kubernetes, for the pods on it.
#
# The mount belongs to systemd on the node and not to this pod. So other pods keep it when this one restarts. If its image has a newer
# version of the program, that version takes the mount over while the other pods use it.
#
# Build IMAGE with the Containerfile beside this file. Before the first use:
#
#   penstock admin access create kubernetes cluster.toml
#   kubectl -n kube-system create secret generic penstock \
#     --from-file=cluster.toml --from-file=mount.service=penstock-mount@.service
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: penstock-mount
  namespace: kube-system
spec:
  selector:
    matchLabels: {app: penstock-mount}
  template:
    metadata:
      labels: {app: penstock-mount}
    spec:
      hostPID: true
      containers:
        - name: mount
          image: IMAGE
          securityContext: {privileged: true}
          volumeMounts:
            - {name: config, mountPath: /config}
          command: [/bin/sh, -ec]
          args:
            - |
              # Runs a command on the node.
              node() { nsenter --target 1 --mount --uts --ipc --net -- "$@"; }
              # put FILE MODE: writes its input to a file on the node.
              put() { node sh -ec 'mkdir -p "${1%/*}"; umask 077; cat >"$1.new"; chmod "$2" "$1.new"; mv "$1.new" "$1"' put "$@"; }

              put /usr/local/bin/penstock 755 </usr/local/bin/penstock
              put /etc/penstock/cluster.toml 600 </config/cluster.toml
              put /etc/systemd/system/penstock-mount@.service 644 </config/mount.service
              node mkdir -p /mnt/penstock
              node systemctl daemon-reload
              node systemctl enable penstock-mount@mnt-penstock.service
              node systemctl reload-or-restart penstock-mount@mnt-penstock.service
              echo "mounted at /mnt/penstock"
              exec sleep infinity
      volumes:
        - name: config
          secret: {secretName: penstock}
---
# A pod that uses the mount.
apiVersion: v1
kind: Pod
metadata:
  name: example
spec:
  containers:
    - name: example
      image: debian:12
      command: [ls, -l, /data]
      volumeMounts:
        # It also sees the mount if that is made later.
        - {name: data, mountPath: /data, mountPropagation: HostToContainer}
  volumes:
    - name: data
      hostPath: {path: /mnt/penstock, type: Directory}
