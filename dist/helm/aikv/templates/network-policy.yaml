{{- if and (eq .Values.mode "cluster") .Values.tls.secretName }}
# The preStop hook needs a node's plaintext ports, which require no certificate, so restrict those to other nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 6380 }, { port: 9121 }{{ if .Values.tls.allowPlaintext }}, { port: 6379 }{{ end }}]
    - from:
        - podSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
{{- end }}
