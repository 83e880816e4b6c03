{{- $name := include "aikv.name" . }}
{{- $domain := include "aikv.domain" . }}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $backups := .Values.backups }}
{{- include "aikv.check" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "aikv.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ ternary .Values.cluster.nodes 1 $isCluster }}
  {{- if $isCluster }}
  # No node is ready alone.
  podManagementPolicy: Parallel
  # Clients and leaders settle before the next node stops.
  minReadySeconds: 10
  {{- end }}
  selector:
    matchLabels: {{- include "aikv.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "aikv.selector" . | nindent 8 }}
      annotations: {{- merge (dict) .Values.podAnnotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9121") | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: {{ $isCluster }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ ternary (int .Values.cluster.stopSeconds) 60 $isCluster }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      imagePullSecrets: {{- toYaml .Values.image.pullSecrets | nindent 8 }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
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
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if and $isCluster (ge (int .Values.cluster.recoverAt) 0) }}
          command:
            - bash
            - -c
            - '[ "$POD_NAME" != {{ $name }}-{{ .Values.cluster.recoverAt }} ] || set -- "$@" --cluster-recover; exec aikv "$@"'
            - aikv
          {{- end }}
          args:
            - --requirepass-file=/etc/aikv/secrets/password
            # A pod may have only an IPv6 address, or its machine no IPv6 at all.
            - "--bind=* -::*"
            - --http-port=9121
            {{- if $isCluster }}
            # The list stays that of the first nodes. Later pods join them.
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
            {{- if not $isCluster }}
            - --port=0
            {{- end }}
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
            # The port at which the node answers for itself.
            - { name: NODE_PORT, value: "{{ ternary 26379 6379 (eq (int .Values.cluster.groups) 1) }}" }
            {{- end }}
            {{- if .Values.zones }}
            - { name: AIKV_AVAILABILITY_ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
            {{- end }}
          {{- if $backups.secretName }}
          envFrom:
            - secretRef: { name: {{ $backups.secretName | quote }} }
          {{- end }}
          ports:
            - { name: redis, containerPort: 6379 }
            - { name: http, containerPort: 9121 }
          # The port answers once the node has found its name and opened its data, and during a restore.
          startupProbe: { httpGet: { path: /healthz, port: http }, periodSeconds: 2, failureThreshold: 1800 }
          livenessProbe: { httpGet: { path: /healthz, port: http }, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: "/readyz?clients", port: http }, periodSeconds: 2 }
          lifecycle:
            preStop:
              exec:
                {{- if $isCluster }}
                command:
                  - bash
                  - -c
                  - |
                    {{- .Files.Get "files/before-stop.sh" | nindent 20 }}
                {{- else }}
                command: [sleep, "5"]
                {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          # Nothing lies below /run/secrets, where it would hide the token of the service account.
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
      volumes:
        - { name: scratch, emptyDir: {} }
        # 288 is 0440: the group of the volumes may read.
        - { name: secrets, secret: { secretName: {{ include "aikv.secret" . | quote }}, defaultMode: 288 } }
        {{- if .Values.tls.secretName }}
        - { name: tls, secret: { secretName: {{ .Values.tls.secretName | quote }}, defaultMode: 288 } }
        {{- end }}
        {{- if $backups.claimName }}
        - { name: backups, persistentVolumeClaim: { claimName: {{ $backups.claimName | quote }} } }
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size | quote }} } }
