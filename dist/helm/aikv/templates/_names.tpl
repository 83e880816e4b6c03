{{/* The base name for all objects. It leaves room for the 11 characters that a pod's revision label adds. */}}
{{- define "aikv.name" -}}
{{- ternary .Release.Name (printf "%s-aikv" .Release.Name) (contains "aikv" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The pods' DNS domain. */}}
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

{{/* Formats a setting for the server, because YAML parses `yes` as a boolean and Helm prints large numbers as 1e+09. */}}
{{- define "aikv.setting" -}}
{{- if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else if kindIs "float64" . }}{{ toJson . }}{{ else }}{{ . }}{{ end -}}
{{- end }}
