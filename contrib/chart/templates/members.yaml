{{- include "metastore.check" . }}
# The members read this file while they run, so scaling restarts none of them.
apiVersion: v1
kind: ConfigMap
{{ include "metastore.metadata" (list . "") }}
data:
  members: {{ include "metastore.members" . | quote }}
  # For the next hook. While one pod is forced, the volumes of the others may still have the only data.
  replicas: {{ .Values.replicas | quote }}
  {{- with .Values.backup.recipients }}
  recipients: {{ join "\n" . | quote }}
  {{- end }}
