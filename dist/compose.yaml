# A three-node cluster that clients see as one server. First create secrets/password and secrets/secret next to this
# file: see docs/server/install.md.
name: aikv

x-node: &node
  image: aikv
  pull_policy: never
  command:
    - --cluster-nodes=kv-1:6379,kv-2:6379,kv-3:6379
    - --cluster-groups=1
    - --cluster-secret-file=/run/secrets/secret
    - --requirepass-file=/run/secrets/password
    - --http-port=9121
    - --backup-target=/backups
    - --backup-every=1d
    - --backup-restore-if-empty=yes
  healthcheck:
    test: [CMD, curl, --silent, --fail, "http://127.0.0.1:9121/readyz?reads"]
    interval: 10s
    timeout: 5s
    start_period: 1h
  secrets: [password, secret]
  restart: unless-stopped
  stop_grace_period: 1m
  read_only: true
  cap_drop: [ALL]

services:
  kv-1:
    <<: *node
    ports: ["127.0.0.1:7001:6379", "127.0.0.1:9121:9121"]
    volumes: ["kv-1:/data", "backups:/backups"]
  kv-2:
    <<: *node
    ports: ["127.0.0.1:7002:6379", "127.0.0.1:9122:9121"]
    volumes: ["kv-2:/data", "backups:/backups"]
  kv-3:
    <<: *node
    ports: ["127.0.0.1:7003:6379", "127.0.0.1:9123:9121"]
    volumes: ["kv-3:/data", "backups:/backups"]

volumes: { kv-1: {}, kv-2: {}, kv-3: {}, backups: {} }

secrets:
  password: { file: secrets/password }
  secret: { file: secrets/secret }
