apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.serviceAccountAnnotations | nindent 4 }}
{{- if eq .Values.mode "cluster" }}
---
# A pod that stops reads the wanted number of pods, to tell a restart from its removal.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
rules:
  - { apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ include "aikv.name" . }}], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "aikv.name" . }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "aikv.name" . }}, namespace: {{ .Release.Namespace | quote }} }
{{- end }}
