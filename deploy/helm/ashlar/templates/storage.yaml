{{- if .Values.storage.enabled }}
{{- $storage := .Values.storage }}
{{- $config := $storage.config }}
{{- if $storage.masterKeySecret }}
{{- $config = printf "[security]\nmaster_key_file = '/run/secrets/ashlar-master/master.key'\n%s" $config }}
{{- end }}
# Outside the pod's template, so that withdrawing the permission restarts no node.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ashlar-bootstrap
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
data:
  ASHLAR_BOOTSTRAP_NODE: {{ ternary $storage.firstMachine "" $storage.newCluster | quote }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 1, maxSurge: 0 }
  minReadySeconds: {{ $storage.minReadySeconds }}
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-node }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: system-node-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson $storage.nodeSelector }}
      tolerations: {{ toJson $storage.tolerations }}
      hostNetwork: true
      # For an S3 server in the cluster. Nodes reach each other by address.
      dnsPolicy: ClusterFirstWithHostNet
      # A node moves its groups away before it stops.
      terminationGracePeriodSeconds: 120
      containers:
        - name: node
          image: {{ include "ashlar.image" . }}
          command: [ashlar-node]
          envFrom: [{ configMapRef: { name: ashlar-bootstrap } }]
          env:
            - name: ASHLAR_NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: ASHLAR_ADDRESS
              valueFrom: { fieldRef: { fieldPath: status.hostIP } }
            - name: ASHLAR_REVISION
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['controller-revision-hash']" } }
            - { name: ASHLAR_NETWORK, value: {{ $storage.network | quote }} }
            - { name: ASHLAR_DEVICES, value: {{ join " " $storage.devices | quote }} }
            - { name: ASHLAR_EXTRA_CONFIG, value: {{ $config | quote }} }
            {{- if $storage.caSecret }}
            - { name: SSL_CERT_FILE, value: /etc/ssl/certs/ca-certificates.crt }
            - { name: SSL_CERT_DIR, value: /run/secrets/ashlar-ca }
            {{- end }}
          ports: [{ name: api, containerPort: 7070 }]
          # For the disks. It also lifts the default seccomp profile, which forbids io_uring.
          securityContext: { privileged: true }
          resources: {{ toJson $storage.resources }}
          readinessProbe:
            exec: { command: [ashlar-kubernetes, ready] }
            timeoutSeconds: 30
          volumeMounts:
            - { name: data, mountPath: /var/lib/ashlar }
            - { name: dev, mountPath: /dev }
            - { name: join, mountPath: /run/secrets/ashlar, readOnly: true }
            {{- if $storage.masterKeySecret }}
            - { name: master-key, mountPath: /run/secrets/ashlar-master, readOnly: true }
            {{- end }}
            {{- if $storage.caSecret }}
            - { name: ca, mountPath: /run/secrets/ashlar-ca, readOnly: true }
            {{- end }}
      volumes:
        - { name: data, hostPath: { path: /var/lib/ashlar, type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev } }
        # Only the first node of a new cluster starts before this secret exists.
        - { name: join, secret: { secretName: ashlar-join, optional: true, defaultMode: 256 } }
        {{- with $storage.masterKeySecret }}
        - { name: master-key, secret: { secretName: {{ quote . }}, defaultMode: 256 } }
        {{- end }}
        {{- with $storage.caSecret }}
        - { name: ca, secret: { secretName: {{ quote . }} } }
        {{- end }}
{{- end }}
