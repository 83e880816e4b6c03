# `cluster`, or `server` for a standalone server. To change it later, restore a backup into a new release.
mode: cluster

cluster:
  # 3 to 16. Changing it adds or removes nodes without downtime.
  nodes: 3
  # 1 looks like a single server to any Redis client. 32 shards the data and needs Redis Cluster clients. Immutable.
  groups: 1
  # How long a stopping pod may wait for a quorum without it, or for its replicas to move.
  stopSeconds: 3600
  # To recover from quorum loss, the ordinal (0 to 2) of the pod whose data bootstraps the new cluster. Otherwise -1.
  recoverAt: -1

image:
  repository: aikv
  # Defaults to the chart version. Must be 0.2.0 or later.
  tag: ""
  pullPolicy: IfNotPresent
  # A list of `name: SECRET` entries.
  pullSecrets: []

# A Secret with the keys `password` (for clients) and `secret` (for nodes). By default, a hook generates one that
# outlives the release. If the default user may not run CLUSTER FORGET, add the keys `admin-user` and `admin-password`.
existingSecret: ""

# Immutable. To expand a volume, edit its PersistentVolumeClaim.
storage:
  size: 10Gi
  # Empty for the default storage class.
  className: ""

# The server sizes its caches from the memory limit. Kubernetes reserves that much unless you request less.
resources:
  requests: { cpu: 500m }
  limits: { memory: 1Gi }

# The Service that clients connect to.
service:
  type: ClusterIP
  annotations: {}
  labels: {}
  # For the NodePort and LoadBalancer types. Empty values and 0 leave the choice to Kubernetes.
  nodePort: 0
  externalTrafficPolicy: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

tls:
  # A Secret with `tls.crt` and `tls.key`, as cert-manager writes it. The Service then offers only TLS, on port 6380.
  secretName: ""
  # Requires client certificates signed by the Secret's `ca.crt`. In a cluster, this relies on a NetworkPolicy.
  clientCertificates: false
  # Keeps port 6379 open as well, so that clients can move to TLS without downtime.
  allowPlaintext: false

backups:
  # `s3://BUCKET/PREFIX`, or a directory on the `claimName` volume, which is mounted at /backups. Empty disables backups.
  target: ""
  every: 1d
  keep: "7"
  # Restores the latest backup if all volumes are empty.
  restoreIfEmpty: true
  # A Secret with S3 environment variables such as AWS_ACCESS_KEY_ID. Not needed with a service account role.
  secretName: ""
  # In a cluster, this claim must be ReadWriteMany.
  claimName: ""

# Spreads the pods, and each key's replicas, across availability zones.
zones: false
# Where a pod reads the topology.kubernetes.io/zone label: `node`, which adds a ClusterRole, or `pod`. Defaults to `pod`
# from Kubernetes 1.35 on, where pods inherit the label.
zoneSource: ""

metrics:
  # Both require the Prometheus Operator. Pods always have the prometheus.io annotations.
  podMonitor: false
  alertRules: false
  # The labels that your Prometheus uses to select these objects.
  labels: {}

# Any other server settings, such as `timeout: 300`.
settings: {}

# On platforms that assign user IDs, such as OpenShift, set `runAsUser` and `fsGroup` to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

# Defaults to the installed StatefulSet's policy, or Parallel. Set OrderedReady only to upgrade a standalone server from
# chart 0.2.0 with a tool that renders without cluster access, such as Argo CD.
podManagementPolicy: ""

serviceAccountAnnotations: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
affinity: {}
nodeSelector: {}
tolerations: []

# Appended to the server's `env`, `envFrom`, `volumes` and `volumeMounts`. An unknown or empty AIKV_ variable prevents
# startup.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
