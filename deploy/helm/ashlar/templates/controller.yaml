{{- $hasKeys := ne .Values.driver.hostKeys "none" }}
{{- /* With --strict-topology, the driver gets only the pod's machine, which then holds the first replica. */}}
{{- $sidecars := dict
  "provisioner" (list "--strict-topology" "--immediate-topology=false" "--extra-create-metadata")
  "attacher" (list)
  "resizer" (list "--handle-volume-inuse-error=false") }}
{{- $groupSnapshots := printf "--feature-gates=CSIVolumeGroupSnapshot=%t" (.Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1") }}
{{- if .Values.driver.snapshots }}{{ $_ := set $sidecars "snapshotter" (list $groupSnapshots) }}{{ end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-csi-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-csi-controller }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-csi-controller }
    spec:
      serviceAccountName: ashlar-csi-controller
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      hostNetwork: {{ .Values.controller.hostNetwork }}
      securityContext: {{ include "ashlar.unprivilegedPod" . }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: ashlar-csi-controller }
      containers:
        - name: driver
          image: {{ include "ashlar.image" . }}
          command:
            - ashlar
            - csi
            - --mode=controller
            - --endpoint=/csi/csi.sock
            - --prefix={{ .Values.driver.prefix }}
            {{- if $hasKeys }}
            - --host-keys={{ .Values.driver.hostKeys }}
            - --key-seed-file=/run/secrets/ashlar-keys/seed
            {{- end }}
            {{- range $key, $value := .Values.driver.topology }}
            - --topology={{ $key }}={{ $value }}
            {{- end }}
          env: {{- include "ashlar.clientEnv" (list . .Values.secrets.operator) | nindent 12 }}
          securityContext: {{ include "ashlar.unprivileged" . }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: credentials, mountPath: /run/secrets/ashlar, readOnly: true }
            {{- if $hasKeys }}
            - { name: seed, mountPath: /run/secrets/ashlar-keys, readOnly: true }
            {{- end }}
        {{- range $name, $arguments := $sidecars }}
        - name: {{ $name }}
          image: {{ get $.Values.images $name | quote }}
          args: {{ concat (list "--csi-address=/csi/csi.sock" "--leader-election" "--timeout=2m") $arguments | toJson }}
          securityContext: {{ include "ashlar.unprivileged" $ }}
          resources: {{ toJson $.Values.controller.resources }}
          volumeMounts: [{ name: socket, mountPath: /csi }]
        {{- end }}
      volumes:
        - { name: socket, emptyDir: {} }
        - { name: credentials, secret: { secretName: {{ .Values.secrets.operator | quote }} } }
        {{- if $hasKeys }}
        - { name: seed, secret: { secretName: {{ .Values.driver.keySeedSecret | default "ashlar-key-seed" | quote }} } }
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ashlar-csi-controller
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-csi-controller }
{{- if and $hasKeys (not .Values.driver.keySeedSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: ashlar-key-seed
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
data:
  seed: {{ lookup "v1" "Secret" .Release.Namespace "ashlar-key-seed" | dig "data" "seed" (randAlphaNum 43 | b64enc) }}
{{- end }}
