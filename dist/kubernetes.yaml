# Three nodes that look like one server, at the service `aikv`. Set `image`, and create the secret first: see docs/server/install.md.
apiVersion: v1
kind: Service
metadata: { name: aikv }
spec:
  selector: { app: aikv }
  ports: [{ name: redis, port: 6379 }]
---
# Gives each node its name. Nodes become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata: { name: aikv-nodes }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: aikv }
  ports: [{ name: nodes, port: 16379 }, { name: http, port: 9121 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: aikv }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: aikv } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: aikv }
spec:
  serviceName: aikv-nodes
  replicas: 3
  podManagementPolicy: Parallel
  # Clients and leaders settle before the next node stops.
  minReadySeconds: 15
  selector: { matchLabels: { app: aikv } }
  template:
    metadata:
      labels: { app: aikv }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9121" }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, fsGroup: 999, seccompProfile: { type: RuntimeDefault } }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: aikv } }
      containers:
        - name: aikv
          image: aikv
          imagePullPolicy: IfNotPresent
          args:
            - --cluster-nodes=aikv-0.aikv-nodes:6379,aikv-1.aikv-nodes:6379,aikv-2.aikv-nodes:6379
            - --cluster-groups=1
            - --cluster-secret-file=/run/secrets/secret
            - --requirepass-file=/run/secrets/password
            - --http-port=9121
          # For AIKV_BACKUP_TARGET, AIKV_BACKUP_EVERY, AIKV_BACKUP_RESTORE_IF_EMPTY and the keys of S3.
          envFrom: [{ secretRef: { name: aikv-backups, optional: true } }]
          ports: [{ name: redis, containerPort: 6379 }, { name: http, containerPort: 9121 }]
          # The port answers once the node has found its name and opened its data, and during a restore.
          startupProbe: { httpGet: { path: /healthz, port: http }, periodSeconds: 2, failureThreshold: 1800 }
          livenessProbe: { httpGet: { path: /healthz, port: http }, timeoutSeconds: 5, failureThreshold: 6 }
          # A node passes once it has all its copies, so the next one may go. On full disks, clients still have to read and delete.
          readinessProbe: { httpGet: { path: "/readyz?reads", port: http }, periodSeconds: 2 }
          # The service stops sending clients before the node stops.
          lifecycle: { preStop: { exec: { command: [sleep, "5"] } } }
          resources: { requests: { cpu: 500m, memory: 1Gi } }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts: [{ name: data, mountPath: /data }, { name: secrets, mountPath: /run/secrets, readOnly: true }]
      volumes: [{ name: secrets, secret: { secretName: aikv, defaultMode: 0440 } }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
