{{- $kubelet := .Values.node.kubeletDir }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-csi-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-csi-node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-csi-node }
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.node.nodeSelector }}
      tolerations: {{ toJson .Values.node.tolerations }}
      # The kernel's connections must outlive this pod.
      hostNetwork: true
      # The image runs the host's modprobe, keyctl and iscsiadm.
      hostPID: true
      containers:
        - name: driver
          image: {{ include "ashlar.image" . }}
          command:
            - ashlar
            - csi
            - --mode=node
            - --endpoint=/csi/csi.sock
            - --state-dir=/var/lib/ashlar-csi
            - --host-id=$(NODE_NAME)
            - --node=$(NODE_NAME)
            - --share-lease={{ .Values.node.shareLease }}
            - --transport={{ .Values.driver.transport }}
            {{- range $key, $value := .Values.driver.topology }}
            - --topology={{ $key }}={{ $value }}
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            {{- include "ashlar.clientEnv" (list . .Values.secrets.viewer) | nindent 12 }}
          securityContext: { privileged: true }
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
            - { name: identity, mountPath: /var/lib/ashlar-csi }
            - { name: credentials, mountPath: /run/secrets/ashlar, readOnly: true }
        - name: registrar
          image: {{ .Values.images.registrar | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $kubelet }}/plugins/csi.ashlar.io/csi.sock
            - --timeout=30s
          securityContext: {{ include "ashlar.unprivileged" . }}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - { name: socket, hostPath: { path: {{ $kubelet }}/plugins/csi.ashlar.io, type: DirectoryOrCreate } }
        - { name: registration, hostPath: { path: {{ $kubelet }}/plugins_registry, type: Directory } }
        - { name: kubelet, hostPath: { path: {{ $kubelet }}, type: Directory } }
        - { name: dev, hostPath: { path: /dev } }
        - { name: sys, hostPath: { path: /sys } }
        - { name: identity, hostPath: { path: /var/lib/ashlar-csi, type: DirectoryOrCreate } }
        - { name: credentials, secret: { secretName: {{ .Values.secrets.viewer | quote }} } }
