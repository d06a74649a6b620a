# Three replicas, or one per storage node in a smaller cluster.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ashlar
provisioner: csi.ashlar.io
allowVolumeExpansion: true
# Places the first replica on the pod's machine.
volumeBindingMode: WaitForFirstConsumer
# Returns the space of deleted files to the pool.
mountOptions: [discard]
---
# Needs 6 storage nodes.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ashlar-archive
provisioner: csi.ashlar.io
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
mountOptions: [discard]
parameters:
  ec: 4+2
  compress: zstd
  csi.storage.k8s.io/fstype: xfs
