{{- if .Values.storage.enabled }}
{{- $storage := .Values.storage }}
# A drain ignores the pods of a DaemonSet. It must evict the guard on the same machine, which is ready only while
# the cluster is healthy.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-guard
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  replicas: {{ $storage.machines }}
  strategy: { type: Recreate }
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-guard }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-guard }
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson $storage.nodeSelector }}
      tolerations: {{ toJson $storage.tolerations }}
      hostNetwork: true
      terminationGracePeriodSeconds: 1
      securityContext: {{ include "ashlar.unprivilegedPod" . }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: ashlar-guard }
      containers:
        - name: guard
          image: {{ include "ashlar.image" . }}
          command: [sleep, "2147483647"]
          env: {{- include "ashlar.clientEnv" (list . .Values.secrets.monitor) | nindent 12 }}
          securityContext: {{ include "ashlar.unprivileged" . }}
          resources:
            requests: { cpu: 5m, memory: 16Mi }
          readinessProbe:
            exec: { command: [ashlar-kubernetes, healthy] }
            periodSeconds: 15
            timeoutSeconds: 15
            failureThreshold: 1
          volumeMounts: [{ name: credentials, mountPath: /run/secrets/ashlar, readOnly: true }]
      volumes:
        - { name: credentials, secret: { secretName: {{ .Values.secrets.monitor | quote }} } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ashlar-guard
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-guard }
---
# The DaemonSet would stop its first node whatever the health. `helm upgrade --no-hooks` skips this check.
apiVersion: batch/v1
kind: Job
metadata:
  name: ashlar-health-check
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 240
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson $storage.nodeSelector }}
      tolerations: {{ toJson $storage.tolerations }}
      hostNetwork: true
      securityContext: {{ include "ashlar.unprivilegedPod" . }}
      containers:
        - name: check
          image: {{ include "ashlar.image" . }}
          command: [ashlar-kubernetes, healthy]
          env: {{- include "ashlar.clientEnv" (list . .Values.secrets.monitor) | nindent 12 }}
          securityContext: {{ include "ashlar.unprivileged" . }}
          volumeMounts: [{ name: credentials, mountPath: /run/secrets/ashlar, readOnly: true }]
      volumes:
        - { name: credentials, secret: { secretName: {{ .Values.secrets.monitor | quote }} } }
{{- end }}
