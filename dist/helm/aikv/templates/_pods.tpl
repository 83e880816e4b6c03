{{/* Pod fields that the StatefulSet and the hook share. */}}
{{- define "aikv.podDefaults" -}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{- toYaml .Values.image.pullSecrets | nindent 2 }}
nodeSelector: {{- toYaml .Values.nodeSelector | nindent 2 }}
tolerations: {{- toYaml .Values.tolerations | nindent 2 }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "aikv.containerDefaults" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
{{- end }}

{{/* Inlines a script from `files`, given the context and its name. A Windows clone may have added carriage returns. */}}
{{- define "aikv.script" -}}
{{- $files := (first .).Files }}
{{- print ($files.Get "files/api.sh") "\n" ($files.Get (print "files/" (last .))) | replace "\r" "" | trim }}
{{- end }}

{{/* Metadata for the objects that generate the Secret, given the context and the hook weight. */}}
{{- define "aikv.secretHook" -}}
name: {{ include "aikv.name" (first .) }}-secret
labels: {{- include "aikv.labels" (first .) | nindent 2 }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/* Non-empty if pods have to read their zone from the Node object. */}}
{{- define "aikv.readsNodeZone" -}}
{{- $source := .Values.zoneSource | default (ternary "node" "pod" (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version)) }}
{{- if and .Values.zones (eq .Values.mode "cluster") (eq $source "node") }}true{{ end }}
{{- end }}
