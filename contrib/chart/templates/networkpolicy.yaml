{{- if .Values.networkPolicy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "metastore.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels:
      {{- include "metastore.labels" . | nindent 6 }}
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels:
              {{- include "metastore.labels" . | nindent 14 }}
{{- end }}
