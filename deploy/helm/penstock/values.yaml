# docs/operate/kubernetes.md explains how to use these.

# The image that you have built with deploy/Containerfile. Required.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Each installation in a cluster of Kubernetes needs another one.
driverName: csi.penstock.io
kubeletDir: /var/lib/kubelet

# With false, only the driver is installed, and keySecret names a Secret with the file cluster.toml.
servers: true
keySecret: ""

storageClass:
  # By default, the name of the release.
  name: ""
  reclaimPolicy: Delete
  # mode, bytesPerFile, cache and table
  parameters: {}
  # ro, noexec, nosuid, nodev and noatime
  mountOptions: []

# The priority classes of the pods. With "", pods get the default priority, so jobs of a higher one can evict them.
priority:
  # For the two pods on each node.
  nodeClass: system-node-critical
  # For the servers and the controller.
  clusterClass: system-cluster-critical
  # Adds a ResourceQuota without limits for these classes. GKE admits no pod of the system classes without one.
  quota: true

# The two pods on each node.
mount:
  # See `penstock mount -o help`. Keep `memory` at half of the request below. With `dirsync`, each change
  # of names is durable when it returns.
  options: memory=1G
  # DATA LOSS: a version with a new format replaces a dead mount, although that may have unwritten data.
  discardUnwritten: false
  # Environment variables of the mount, like {PENSTOCK_RDMA: "mlx5_0,mlx5_1"}. The servers have this value too.
  env: {}
  # There is no limit of memory, because the rings of pods can add to it.
  requests: {cpu: 250m, memory: 2Gi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]

controller:
  nodeSelector: {}
  tolerations: []

# Adds a VolumeSnapshotClass with the name of the storage class. Needs the snapshot controller of Kubernetes and its CRDs.
snapshots: false

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.13.2
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.0

# The rest applies only with servers. Classes, sizes and the number of disks cannot be changed later.

clusterDomain: cluster.local
# The class of the volumes with the keys and the state of all servers. By default, the default class of Kubernetes.
stateClass: ""
# Who may reach the admin ports of managers and metadata servers besides the pods of this namespace, as peers of a NetworkPolicy.
# For example: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
adminPortPeers: []
# Sends the content of files in plain text, which is faster and allows RDMA. It counts only when the cluster is created.
trustedNetwork: false
# Gives the storage nodes /dev/infiniband. That makes them privileged. They use it only in a trusted network.
# If the cards do not have the addresses of the machines, set storage.networks too.
rdma: false

mgmtd:
  replicas: 3
  stateSize: 10Gi
  env: {}
  resources: {}
  nodeSelector: {}
  tolerations: []

# One serves, and the others stand by.
meta:
  replicas: 2
  stateSize: 50Gi
  env: {}
  resources: {}
  nodeSelector: {}
  tolerations: []

storage:
  # Run `penstock admin node remove` before you lower this.
  nodes: 3
  # The replicas of each chunk. It counts only when the chains are created.
  replicas: 3
  # The volumes for data of each node, usually of a class for local NVMe disks.
  disks: 1
  class: ""
  diskSize: 100Gi
  stateSize: 1Gi
  # The subnets of the cards for data, like [10.1.0.0/16, 10.2.0.0/16]. All other pods must reach them.
  # By default, a node uses only the address that Kubernetes has for its machine.
  networks: []
  # The port on the machine. The admin port is 10 higher.
  port: 7402
  # Opens the admin port to the network of the machines, for Prometheus. No NetworkPolicy applies there.
  openAdminPort: false
  env: {}
  resources: {}
  nodeSelector: {}
  tolerations: []

backup:
  # A claim in this namespace, of another class, for backups of the namespace. WARNING: this puts the key of an admin into a Secret.
  claim: ""
  schedule: "0 3 * * *"
  keepDays: 14
