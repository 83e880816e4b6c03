{{- if and (eq .Values.mode "cluster") .Values.tls.secretName }}
# A node cannot close its plain ports, which ask for no certificate. Only other nodes may reach them.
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
    - ports: [{ port: 6380 }, { port: 9121 }]
    - from:
        - podSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
{{- end }}
