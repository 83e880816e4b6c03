# `cluster`, or `server` for a single one. It cannot change later: move the data by a backup.
mode: cluster

cluster:
  # 3 to 16. A change adds or removes nodes while the cluster serves.
  nodes: 3
  # 1 looks like one server to any Redis client. 32 needs clients of Redis Cluster, and grows with the nodes. It cannot change later.
  groups: 1
  # How long a pod may wait before it stops: until the others can do without it, or have its data.
  stopSeconds: 3600
  # After the loss of a majority: 0, 1 or 2, for the pod that founds the cluster anew with its data. Otherwise -1.
  recoverAt: -1

image:
  repository: aikv
  # Empty for the version of the chart. 0.2.0 is the oldest that works.
  tag: ""
  pullPolicy: IfNotPresent
  # Each as `name: SECRET`.
  pullSecrets: []

# A Secret with the keys `password`, for clients, and `secret`, for nodes. Empty for one with random values, which outlives the release.
# Name your own if a tool renders the chart without access to the cluster, as Argo CD does.
existingSecret: ""

# Neither can change later. To grow a volume, edit its claim.
storage:
  size: 10Gi
  # Empty for the default class.
  className: ""

# The server sizes its caches by the limit of memory. Kubernetes reserves that much, unless you request less.
resources:
  requests: { cpu: 500m }
  limits: { memory: 1Gi }

tls:
  # A Secret with `tls.crt` and `tls.key`, as cert-manager writes it. The service then offers only TLS, on port 6380.
  secretName: ""
  # Whether clients need a certificate of the CA in `ca.crt` of that Secret. In a cluster, this relies on a NetworkPolicy.
  clientCertificates: false

backups:
  # `s3://BUCKET/PREFIX`, or a directory on the volume `claimName`, which is mounted at /backups. Empty for no backups.
  target: ""
  every: 1d
  keep: "7"
  # When all volumes are empty, the newest backup is restored.
  restoreIfEmpty: true
  # A Secret with variables for S3, such as AWS_ACCESS_KEY_ID. A role of the service account needs none.
  secretName: ""
  # In a cluster, this claim needs ReadWriteMany.
  claimName: ""

# Spreads the pods over zones, and the copies of each key too. The latter needs pods with the label topology.kubernetes.io/zone.
zones: false

metrics:
  # Both need the Prometheus Operator. Without it, the pods have the usual annotations.
  podMonitor: false
  alertRules: false
  # The labels by which your Prometheus selects those objects.
  labels: {}

# Further settings by name, such as `appendfsync: always`.
settings: {}

# Where the platform chooses the IDs, as OpenShift does, set `runAsUser` and `fsGroup` to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

serviceAccountAnnotations: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
