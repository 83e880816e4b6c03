{{- if not .Values.existingSecret }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace (include "aikv.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  # The volumes outlive the release too.
  annotations: { helm.sh/resource-policy: keep }
data:
  password: {{ $kept.password | default (randAlphaNum 32 | b64enc) | quote }}
  secret: {{ $kept.secret | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
