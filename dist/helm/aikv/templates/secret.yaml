{{- /*
A hook generates the Secret inside the cluster. If the password were part of the manifest, a rollback would restore an
old one, and tools that render without cluster access, such as Argo CD, would replace it on every sync.
*/}}
{{- if not .Values.existingSecret }}
{{- $name := include "aikv.name" . }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace $name }}
{{- if include "aikv.keepsSecretInManifest" . }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
data: {{- pick $installed.data "password" "secret" | toYaml | nindent 2 }}
{{- else if not $installed }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "aikv.secretHook" (list . -1) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "aikv.secretHook" (list . -2) | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "aikv.secretHook" (list . -1) | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-secret }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-secret, namespace: {{ .Release.Namespace | quote }} }
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "aikv.secretHook" (list . 0) | nindent 2 }}
spec:
  activeDeadlineSeconds: 600
  template:
    metadata:
      # A service mesh sidecar would keep the Job from completing.
      labels: {{- merge (dict "sidecar.istio.io/inject" "false") (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: { linkerd.io/inject: disabled }
    spec:
      serviceAccountName: {{ $name }}-secret
      restartPolicy: OnFailure
      {{- include "aikv.podDefaults" . | nindent 6 }}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
      containers:
        - name: create-secret
          {{- include "aikv.containerDefaults" . | nindent 10 }}
          command:
            - bash
            - -c
            - |
              {{- include "aikv.script" (list . "create-secret.sh") | nindent 14 }}
          env:
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            # Argo CD would prune a Secret that had the instance label.
            - name: METADATA
              value: {{ dict "name" $name "labels" (dict "app.kubernetes.io/name" "aikv") | toJson | quote }}
          resources:
            limits: { cpu: 250m, memory: 128Mi }
{{- end }}
{{- end }}
