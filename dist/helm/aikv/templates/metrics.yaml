{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- merge (dict) .Values.metrics.labels (include "aikv.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  # The alert rules look for the job `aikv`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
{{- end }}
{{- if .Values.metrics.alertRules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- merge (dict) .Values.metrics.labels (include "aikv.labels" . | fromYaml) | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
