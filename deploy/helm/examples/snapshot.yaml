apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: data-1
spec:
  volumeSnapshotClassName: ashlar
  source: { persistentVolumeClaimName: data }
