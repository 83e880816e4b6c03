apiVersion: v2
name: aikv
description: A Redis-compatible server for datasets larger than memory, standalone or as a cluster that loses no acknowledged write
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
keywords: [redis, database, raft]
