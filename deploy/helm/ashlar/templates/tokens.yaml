{{- if .Values.storage.enabled }}
{{- $storage := .Values.storage }}
{{- $secrets := .Values.secrets }}
{{- $steps := list
  (list "join" (list "ashlar-kubernetes" "join-secret" $storage.joinTokenValidFor))
  (list "clients" (list "ashlar-kubernetes" "client-secrets" (toString $storage.machines) $storage.project $secrets.operator $secrets.viewer $secrets.monitor)) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ashlar-tokens
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ashlar-tokens
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
rules:
  # A server-side apply names the object that it creates.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ list "ashlar-join" $secrets.operator $secrets.viewer $secrets.monitor | toJson }}
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ashlar-tokens
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ashlar-tokens }
subjects:
  - { kind: ServiceAccount, name: ashlar-tokens, namespace: {{ .Release.Namespace }} }
---
# Not a hook: `helm install --wait` would run that only after the pods that need its Secrets are ready.
apiVersion: batch/v1
kind: Job
metadata:
  # A job cannot change. Tools that only render the chart always have revision 1, hence the hash.
  name: ashlar-tokens-{{ .Release.Revision }}-{{ list .Values .Chart.Version | toJson | sha256sum | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ashlar.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-tokens }
    spec:
      restartPolicy: OnFailure
      serviceAccountName: ashlar-tokens
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeName: {{ $storage.firstMachine | quote }}
      tolerations: {{ toJson $storage.tolerations }}
      hostNetwork: true
      # The node's admin token belongs to root.
      securityContext: { runAsUser: 0, seccompProfile: { type: RuntimeDefault } }
      initContainers:
        {{- range $steps }}
        - name: issue-{{ first . }}
          image: {{ include "ashlar.image" $ }}
          command: {{ last . | toJson }}
          securityContext: {{ include "ashlar.unprivileged" $ }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/ashlar, readOnly: true }
            - { name: work, mountPath: /run/ashlar }
            - { name: previous, mountPath: /run/secrets/previous, readOnly: true }
        {{- if eq (first .) "clients" }}
      containers:
        {{- end }}
        - name: store-{{ first . }}
          image: {{ $.Values.images.kubectl | quote }}
          command: [kubectl, apply, --server-side, --force-conflicts, --validate=false, --filename=/run/ashlar/secrets.yaml]
          securityContext: {{ include "ashlar.unprivileged" $ }}
          volumeMounts: [{ name: work, mountPath: /run/ashlar, readOnly: true }]
        {{- end }}
      volumes:
        - { name: data, hostPath: { path: /var/lib/ashlar, type: DirectoryOrCreate } }
        - { name: work, emptyDir: { medium: Memory } }
        - name: previous
          projected:
            sources:
              - secret: { name: ashlar-join, optional: true, items: [{ key: id, path: join-id }] }
              - secret: { name: {{ $secrets.operator | quote }}, optional: true, items: [{ key: token, path: operator }] }
              - secret: { name: {{ $secrets.viewer | quote }}, optional: true, items: [{ key: token, path: viewer }] }
              - secret: { name: {{ $secrets.monitor | quote }}, optional: true, items: [{ key: token, path: monitor }] }
{{- end }}
