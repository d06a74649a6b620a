# The chart creates the class `ashlar`. This one needs 6 storage nodes with hard disks, a master key and a schedule for
# `backup=daily`.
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
  class: hdd
  compress: zstd
  encrypt: "true"
  csi.storage.k8s.io/fstype: xfs
  bandwidth-max: 200MiB
  snapshot-every: 1h
  snapshot-keep: hourly=24
  backup: daily
  labels: tier=archive
