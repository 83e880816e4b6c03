{{- $name := include "aikv.name" . }}
{{- $domain := include "aikv.domain" . }}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $backups := .Values.backups }}
{{- $installed := include "aikv.installed" . | fromYaml }}
{{- $readsNodeZone := include "aikv.readsNodeZone" . }}
{{- $recovers := and $isCluster (ge (int .Values.cluster.recoverAt) 0) }}
{{- $hasPlaintextPort := or $isCluster (not .Values.tls.secretName) .Values.tls.allowPlaintext }}
{{- include "aikv.check" . }}
{{- include "aikv.checkUpgrade" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ ternary .Values.cluster.nodes 1 $isCluster }}
  # With ordered startup, a cluster would never get a quorum and a rollback would not replace a broken pod. The field is
  # immutable, so an existing StatefulSet keeps its policy.
  podManagementPolicy: {{ .Values.podManagementPolicy | default $installed.podManagementPolicy | default "Parallel" }}
  {{- if $isCluster }}
  # Lets clients and leaders settle before the next node stops.
  minReadySeconds: 10
  {{- end }}
  selector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "aikv.selector" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: {{- merge (dict) .Values.podAnnotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9121") | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: {{ $isCluster }}
      terminationGracePeriodSeconds: {{ ternary (int .Values.cluster.stopSeconds) 60 $isCluster }}
      {{- include "aikv.podDefaults" . | nindent 6 }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
        {{- if .Values.zones }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "aikv.selector" . | nindent 14 }}
        {{- end }}
      containers:
        - name: aikv
          {{- include "aikv.containerDefaults" . | nindent 10 }}
          {{- if or .Values.zones $recovers }}
          command:
            - bash
            - -c
            - |
              {{- if $readsNodeZone }}
              {{- include "aikv.script" (list . "find-zone.sh") | nindent 14 }}
              {{- end }}
              {{- if .Values.zones }}
              # A missing zone label yields an empty variable, which the server rejects.
              [ -n "$AIKV_AVAILABILITY_ZONE" ] || unset AIKV_AVAILABILITY_ZONE
              {{- end }}
              {{- if $recovers }}
              [ "$POD_NAME" != {{ $name }}-{{ .Values.cluster.recoverAt }} ] || set -- "$@" --cluster-recover
              {{- end }}
              exec aikv "$@"
            - aikv
          {{- end }}
          args:
            - --requirepass-file=/etc/aikv/secrets/password
            # Works both in IPv6-only pods and on hosts without IPv6.
            - "--bind=* -::*"
            - --http-port=9121
            {{- if $isCluster }}
            # The first three pods bootstrap the cluster, and any others join it.
            - --cluster-nodes={{ $name }}-0.{{ $domain }}:6379,{{ $name }}-1.{{ $domain }}:6379,{{ $name }}-2.{{ $domain }}:6379
            - --cluster-announce-hostname=$(POD_NAME).{{ $domain }}
            - --cluster-groups={{ .Values.cluster.groups }}
            - --cluster-secret-file=/etc/aikv/secrets/secret
            - --cluster-rejoin=yes
            {{- end }}
            {{- if .Values.tls.secretName }}
            - --tls-port=6380
            - --tls-cert-file=/etc/aikv/tls/tls.crt
            - --tls-key-file=/etc/aikv/tls/tls.key
            - --tls-auth-clients={{ include "aikv.setting" .Values.tls.clientCertificates }}
            {{- if .Values.tls.clientCertificates }}
            - --tls-ca-cert-file=/etc/aikv/tls/ca.crt
            {{- end }}
            - --port={{ if $hasPlaintextPort }}6379{{ else }}0{{ end }}
            {{- end }}
            {{- if $backups.target }}
            - {{ printf "--backup-target=%s" $backups.target | quote }}
            - --backup-every={{ include "aikv.setting" $backups.every }}
            - --backup-keep={{ include "aikv.setting" $backups.keep }}
            - --backup-restore-if-empty={{ include "aikv.setting" $backups.restoreIfEmpty }}
            {{- end }}
            {{- range $setting, $value := .Values.settings }}
            - {{ printf "--%s=%s" $setting (include "aikv.setting" $value) | quote }}
            {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- if $isCluster }}
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            # The port on which commands run on this node instead of being proxied to the leader.
            - { name: NODE_PORT, value: "{{ ternary 26379 6379 (eq (int .Values.cluster.groups) 1) }}" }
            {{- end }}
            {{- if .Values.zones }}
            - { name: AIKV_AVAILABILITY_ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
            {{- end }}
            {{- if $backups.target }}
            # A variable, because images before 0.6.0 ignore it but would reject the flag.
            - { name: AIKV_BACKUP_NAME, value: {{ printf "%s/%s" .Release.Namespace .Release.Name | quote }} }
            {{- end }}
            {{- if $readsNodeZone }}
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- if or $backups.secretName .Values.extraEnvFrom }}
          envFrom:
            {{- with $backups.secretName }}
            - secretRef: { name: {{ quote . }} }
            {{- end }}
            {{- with .Values.extraEnvFrom }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          ports:
            {{- if $hasPlaintextPort }}
            - { name: redis, containerPort: 6379 }
            {{- end }}
            {{- if .Values.tls.secretName }}
            - { name: tls, containerPort: 6380 }
            {{- end }}
            - { name: http, containerPort: 9121 }
          # The HTTP port answers while the node is still resolving its name, opening its data or restoring.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            failureThreshold: 1800
            terminationGracePeriodSeconds: 60
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            timeoutSeconds: 5
            failureThreshold: 6
            # A hung server must not get the pod's grace period, which is meant for moving replicas.
            terminationGracePeriodSeconds: 60
          readinessProbe: { httpGet: { path: "/readyz?clients", port: http }, periodSeconds: 2 }
          lifecycle:
            preStop:
              exec:
                {{- if $isCluster }}
                command:
                  - bash
                  - -c
                  - |
                    {{- include "aikv.script" (list . "before-stop.sh") | nindent 20 }}
                {{- else }}
                command: [sleep, "5"]
                {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          # A mount at /run/secrets would hide the service account token.
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: scratch, mountPath: /tmp }
            - { name: secrets, mountPath: /etc/aikv/secrets, readOnly: true }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /etc/aikv/tls, readOnly: true }
            {{- end }}
            {{- if $backups.claimName }}
            - { name: backups, mountPath: /backups }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - { name: scratch, emptyDir: {} }
        # 288 is mode 0440, which lets the fsGroup read the files.
        - { name: secrets, secret: { secretName: {{ include "aikv.secret" . | quote }}, defaultMode: 288 } }
        {{- if .Values.tls.secretName }}
        - { name: tls, secret: { secretName: {{ .Values.tls.secretName | quote }}, defaultMode: 288 } }
        {{- end }}
        {{- if $backups.claimName }}
        - { name: backups, persistentVolumeClaim: { claimName: {{ $backups.claimName | quote }} } }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size | quote }} } }
