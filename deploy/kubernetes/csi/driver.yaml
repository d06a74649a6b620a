apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ashlar.io
spec:
  # Detaching fences the previous node off.
  attachRequired: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
