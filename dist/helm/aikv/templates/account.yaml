apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "aikv.name" . }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.serviceAccountAnnotations | nindent 4 }}
{{- if eq .Values.mode "cluster" }}
---
# A stopping pod reads the desired pod count to distinguish a restart from a scale-down.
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
{{- if include "aikv.readsNodeZone" . }}
{{- $role := printf "%s:%s" .Release.Namespace (include "aikv.name" .) | quote }}
---
# A starting pod reads its Kubernetes node's zone label.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects:
  - { kind: ServiceAccount, name: {{ include "aikv.name" . }}, namespace: {{ .Release.Namespace | quote }} }
{{- end }}
