{{/* Rejects values that pass the schema but would fail or be misinterpreted in the pods. */}}
{{- define "aikv.check" -}}
{{- $backups := .Values.backups }}
{{- $isOnClaim := and $backups.claimName (regexMatch "^/backups(/|$)" $backups.target) }}
{{- if and $backups.target (not (hasPrefix "s3://" $backups.target)) (not $isOnClaim) }}
{{- fail "backups.target must be s3://BUCKET/PREFIX, or a directory under /backups with backups.claimName set" }}
{{- end }}

{{- if and .Values.tls.clientCertificates (not .Values.tls.secretName) }}
{{- fail "tls.clientCertificates requires tls.secretName" }}
{{- end }}

{{- if regexMatch "^v?0[.]1[.]" .Values.image.tag }}
{{- fail "image.tag must be 0.2.0 or later. To downgrade further, see the upgrade guide in the manual" }}
{{- end }}

{{- if and (ge (int .Values.cluster.recoverAt) 0) (gt (int .Values.cluster.nodes) 3) }}
{{- fail "cluster.recoverAt requires cluster.nodes=3. Add nodes after the recovery" }}
{{- end }}

{{- if and (eq .Values.mode "cluster") (eq (toString .Values.podManagementPolicy) "OrderedReady") }}
{{- fail "podManagementPolicy=OrderedReady requires mode=server, because a cluster's first pod cannot become ready alone" }}
{{- end }}

{{- range $label, $_ := include "aikv.selector" . | fromYaml }}
{{- if hasKey ($.Values.podLabels | default dict) $label }}
{{- fail (printf "podLabels must not set %s, which the chart uses to select its pods" $label) }}
{{- end }}
{{- end }}

{{- range list "data-umask" "unixsocketperm" }}
{{- if kindIs "float64" (get ($.Values.settings | default dict) .) }}
{{- fail (printf "put the value of settings.%s in quotes, because YAML parses 077 as 63" .) }}
{{- end }}
{{- end }}
{{- end }}
