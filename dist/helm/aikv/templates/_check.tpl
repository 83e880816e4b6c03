{{/* Refuses values that the schema allows, but that would fail in the pods or mean something else there. */}}
{{- define "aikv.check" -}}
{{- $backups := .Values.backups }}
{{- $isOnClaim := and $backups.claimName (regexMatch "^/backups(/|$)" $backups.target) }}
{{- if and $backups.target (not (hasPrefix "s3://" $backups.target)) (not $isOnClaim) }}
{{- fail "backups.target is neither s3://BUCKET/PREFIX nor a directory below /backups with backups.claimName" }}
{{- end }}

{{- if and .Values.tls.clientCertificates (not .Values.tls.secretName) }}
{{- fail "tls.clientCertificates needs tls.secretName" }}
{{- end }}

{{- if regexMatch "^v?0[.]1[.]" .Values.image.tag }}
{{- fail "image.tag is older than 0.2.0, which the chart needs. The page on Kubernetes in the manual has the way back" }}
{{- end }}

{{- if and (ge (int .Values.cluster.recoverAt) 0) (gt (int .Values.cluster.nodes) 3) }}
{{- fail "cluster.recoverAt needs cluster.nodes=3. Add nodes after the recovery" }}
{{- end }}

{{- range list "data-umask" "unixsocketperm" }}
{{- if kindIs "float64" (get ($.Values.settings | default dict) .) }}
{{- fail (printf "put the value of settings.%s in quotes, since YAML turns 077 into 63" .) }}
{{- end }}
{{- end }}
{{- end }}
