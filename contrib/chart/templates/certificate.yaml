{{- if .Values.tls.issuerRef }}
{{- $name := include "metastore.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "metastore.metadata" (list . "") }}
spec:
  secretName: {{ include "metastore.tlsSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  subject: {organizations: [{{ $name }}]}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA}
  dnsNames:
    - "*.{{ include "metastore.domain" . }}"
    - {{ $name }}
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
    - localhost
{{- end }}
