{{/* The driver's name is global, so a Kubernetes cluster has one release, and names need not contain the release's. */}}

{{- define "ashlar.image" -}}
{{ .Values.images.ashlar | default (printf "ashlar:%s" .Chart.AppVersion) | quote }}
{{- end }}

{{/* The labels of an object. Pods get only their name, so that a new version of the chart restarts none needlessly. */}}
{{- define "ashlar.labels" -}}
app.kubernetes.io/part-of: ashlar
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The environment of a client of the API. Takes the context and the Secret, which must be mounted. */}}
{{- define "ashlar.clientEnv" -}}
{{- $values := (first .).Values -}}
- { name: ASHLAR_TOKEN_FILE, value: /run/secrets/ashlar/token }
- name: ASHLAR_API
{{- if $values.storage.enabled }}
  valueFrom: { secretKeyRef: { name: {{ last . | quote }}, key: api } }
{{- else }}
  value: {{ join "," $values.api | quote }}
{{- end }}
{{- end }}

{{- define "ashlar.unprivilegedPod" -}}
{ runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: RuntimeDefault } }
{{- end }}

{{- define "ashlar.unprivileged" -}}
{ allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, readOnlyRootFilesystem: true }
{{- end }}
