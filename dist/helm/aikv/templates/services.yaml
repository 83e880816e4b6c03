apiVersion: v1
kind: Service
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
spec:
  selector: {{- include "aikv.selector" . | nindent 4 }}
  ports:
    {{- if .Values.tls.secretName }}
    - { name: tls, port: 6380 }
    {{- else }}
    - { name: redis, port: 6379 }
    {{- end }}
---
# Gives each pod its name. Nodes become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aikv.name" . }}-nodes
  labels: {{- include "aikv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "aikv.selector" . | nindent 4 }}
  ports:
    - { name: http, port: 9121 }
