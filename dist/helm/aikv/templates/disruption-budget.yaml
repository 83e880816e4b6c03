{{- if eq .Values.mode "cluster" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
{{- end }}
