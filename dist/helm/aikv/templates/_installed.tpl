{{/*
Templates that depend on what is already installed. Lookups find nothing under `helm template` and Argo CD.

`helm upgrade --reuse-values` also reuses the previous chart's defaults, so every template must tolerate the absence of
values that chart 0.2.0 did not have.
*/}}

{{/* Describes the installed StatefulSet as YAML. Empty if there is none. */}}
{{- define "aikv.installed" -}}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "aikv.name" .)).spec }}
podManagementPolicy: {{ .podManagementPolicy }}
{{- range .template.spec.containers }}
{{- if eq .name "aikv" }}
{{- $args := join " " .args }}
mode: {{ ternary "cluster" "server" (contains "--cluster-announce-hostname=$(POD_NAME)" $args) }}
groups: {{ regexFind "--cluster-groups=[0-9]+" $args | trimPrefix "--cluster-groups=" | quote }}
compatibleWith: {{ regexFind "--compatible-with=[0-9.]+" $args | trimPrefix "--compatible-with=" | quote }}
hasTls: {{ contains "--tls-port=6380" $args }}
hasUnnamedTlsPort: {{ and (contains "--tls-port=6380" $args) (not (contains `"name":"tls"` (toJson .ports))) }}
{{- end }}
{{- end }}
{{- range .template.spec.volumes }}
{{- if eq .name "secrets" }}
secret: {{ (.secret).secretName | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Rejects upgrades that the pods could not survive, which usually means that the earlier values were left out. */}}
{{- define "aikv.checkUpgrade" -}}
{{- with include "aikv.installed" . | fromYaml }}
{{- $remedy := "Pass all your values with --values, or add --reuse-values" }}
{{- if ne .mode $.Values.mode }}
{{- fail (printf "mode cannot change from %s to %s. %s" .mode $.Values.mode $remedy) }}
{{- end }}

{{- if and (eq .mode "cluster") (ne (int .groups) (int $.Values.cluster.groups)) }}
{{- fail (printf "cluster.groups cannot change from %s to %v. %s" .groups $.Values.cluster.groups $remedy) }}
{{- end }}

{{- if and .secret (not $.Values.existingSecret) (ne .secret (include "aikv.name" $)) }}
{{- fail (printf "existingSecret was %s, and unsetting it would lock out clients and nodes. %s" .secret $remedy) }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Non-empty if a Secret created by chart 0.2.0 has to stay in the manifest. Older Helm versions cannot roll back to a
revision that lists an existing object unless the current revision lists it too.
*/}}
{{- define "aikv.keepsSecretInManifest" -}}
{{- if and (not .Values.existingSecret) (semverCompare "<4.2.0-0" .Capabilities.HelmVersion.Version) }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "aikv.name" .) }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $secret) .Release.Name }}true{{ end }}
{{- end }}
{{- end }}
