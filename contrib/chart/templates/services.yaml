apiVersion: v1
kind: Service
{{ include "metastore.metadata" (list . "") }}
spec:
  selector:
    {{- include "metastore.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
apiVersion: v1
kind: Service
{{ include "metastore.metadata" (list . "-members") }}
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "metastore.labels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
