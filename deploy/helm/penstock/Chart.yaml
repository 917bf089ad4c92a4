apiVersion: v2
name: penstock
description: A parallel file system for AI clusters, and its CSI driver
type: application
version: 0.2.0
appVersion: 0.2.0
# Since 1.26, the kubelet can leave fsGroup to the driver.
kubeVersion: ">=1.26.0-0"
