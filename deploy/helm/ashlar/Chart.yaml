apiVersion: v2
name: ashlar
description: The CSI driver of the Ashlar block store, and optionally its storage nodes
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.26.0-0"
keywords: [storage, csi, nvme]
