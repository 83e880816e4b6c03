{{/* The name of all objects. A pod's label of its revision adds 11 characters to it. */}}
{{- define "aikv.name" -}}
{{- ternary .Release.Name (printf "%s-aikv" .Release.Name) (contains "aikv" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The domain of the pods' names. */}}
{{- define "aikv.domain" -}}
{{ include "aikv.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "aikv.secret" -}}
{{ .Values.existingSecret | default (include "aikv.name" .) }}
{{- end }}

{{- define "aikv.selector" -}}
app.kubernetes.io/name: aikv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "aikv.labels" -}}
{{ include "aikv.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Writes a value as the server reads it. YAML turns `yes` into a boolean, and Helm a large number into 1e+09. */}}
{{- define "aikv.setting" -}}
{{- if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else if kindIs "float64" . }}{{ toJson . }}{{ else }}{{ . }}{{ end -}}
{{- end }}
