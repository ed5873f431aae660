{{/* What the pods of members and of jobs have in common. */}}
{{- define "metastore.pod" -}}
# The variables of a service named metastore or etcd would be read as flags.
enableServiceLinks: false
priorityClassName: {{ .Values.priorityClassName | quote }}
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* The account of the pods that hold data. They need no access to the Kubernetes API. */}}
{{- define "metastore.account" -}}
automountServiceAccountToken: false
serviceAccountName: {{ .Values.serviceAccountName | quote }}
{{- end }}

{{- define "metastore.container" -}}
name: metastore
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
command: [metastore]
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The variables with which metastore's commands and etcdctl reach the cluster. */}}
{{- define "metastore.credentials" -}}
{{- if include "metastore.tlsSecret" . }}
- {name: ETCDCTL_CACERT, value: /tls/ca.crt}
- {name: ETCDCTL_CERT, value: /tls/tls.crt}
- {name: ETCDCTL_KEY, value: /tls/tls.key}
{{- end }}
{{- with .Values.auth.rootPasswordSecret }}
- {name: ETCDCTL_USER, value: root}
- {name: ETCDCTL_PASSWORD, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}}
{{- end }}
{{- end }}
