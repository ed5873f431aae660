apiVersion: v2
name: metastore
description: A strongly consistent key-value store for metadata that speaks etcd's v3 API
type: application
version: 0.3.0
appVersion: "0.3.0"
kubeVersion: ">=1.27.0-0"
