{{- include "metastore.check" . }}
# The members read this file while they run, so scaling restarts none of them.
apiVersion: v1
kind: ConfigMap
{{ include "metastore.metadata" (list . "") }}
data:
  members: {{ include "metastore.members" . | quote }}
