apiVersion: v2
name: penstock
description: A parallel file system for AI clusters, and its CSI driver
type: application
version: 0.4.0
appVersion: 0.4.0
# Older kubelets send invalid HTTP/2 when the driver registers.
kubeVersion: ">=1.29.0-0"
