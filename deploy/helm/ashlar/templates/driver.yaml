apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.ashlar.io
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  # Detaching fences the previous node off.
  attachRequired: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  labels: {{- include "ashlar.labels" $ | nindent 4 }}
  annotations: { storageclass.kubernetes.io/is-default-class: {{ .default | quote }} }
provisioner: csi.ashlar.io
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
# Places the first replica on the pod's machine.
volumeBindingMode: WaitForFirstConsumer
# Returns the space of deleted files to the pool.
mountOptions: [discard]
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}
  {{- end }}
{{- end }}
{{- range $kind, $api := dict "VolumeSnapshotClass" "snapshot.storage.k8s.io/v1" "VolumeGroupSnapshotClass" "groupsnapshot.storage.k8s.io/v1" }}
{{- if and $.Values.driver.snapshots ($.Capabilities.APIVersions.Has $api) }}
---
apiVersion: {{ $api }}
kind: {{ $kind }}
metadata:
  name: {{ $.Values.storageClass.name | quote }}
  labels: {{- include "ashlar.labels" $ | nindent 4 }}
driver: csi.ashlar.io
deletionPolicy: {{ $.Values.storageClass.reclaimPolicy }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
