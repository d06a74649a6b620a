{{- $labels := merge (include "ashlar.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ashlar
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-node }
  podMetricsEndpoints:
    - port: api
      scheme: https
      interval: {{ .Values.monitoring.interval | quote }}
      authorization:
        credentials: { name: {{ .Values.secrets.monitor | quote }}, key: token }
      tlsConfig:
        ca:
          secret: { name: {{ .Values.secrets.monitor | quote }}, key: ca.pem }
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: ashlar
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec: {{- .Files.Get "files/alerts.yml" | required "files/alerts.yml is missing" | nindent 2 }}
{{- end }}
