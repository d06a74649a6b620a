apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: ashlar-limited
driverName: csi.ashlar.io
parameters:
  iops-max: "5000"
  snapshot-every: 1h
  snapshot-keep: hourly=24,daily=7
