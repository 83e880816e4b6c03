{{- $service := .Values.service | default dict }}
{{- $tls := .Values.tls }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- merge (include "aikv.labels" . | fromYaml) ($service.labels | default dict) | toYaml | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- /* Defaults are left out, so that an upgrade does not revert fields that were set with kubectl. */}}
  {{- range $field, $value := omit $service "annotations" "labels" "nodePort" }}
  {{- if and $value (ne (toString $value) "ClusterIP") }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  selector: {{- include "aikv.selector" . | nindent 4 }}
  # Named target ports keep clients away from pods that lack the port while TLS is being enabled or disabled.
  ports:
    {{- if $tls.secretName }}
    - name: tls
      port: 6380
      {{- /* Pods from chart 0.2.0 listen on this port without naming it. */}}
      targetPort: {{ if (include "aikv.installed" . | fromYaml).hasUnnamedTlsPort }}6380{{ else }}tls{{ end }}
    {{- end }}
    {{- if or (not $tls.secretName) $tls.allowPlaintext }}
    - name: redis
      port: 6379
      targetPort: redis
    {{- end }}
      {{- /* Applies to the last port, so plaintext clients keep it while both are open. */}}
      {{- with $service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
---
# Gives each pod a DNS name, even before it is ready, because nodes must find each other to become ready.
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
