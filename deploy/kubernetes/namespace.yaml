apiVersion: v1
kind: Namespace
metadata:
  name: ashlar
  labels:
    # The node plugin mounts file systems, and storage nodes open disks.
    pod-security.kubernetes.io/enforce: privileged
