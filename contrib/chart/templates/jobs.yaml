{{- $name := include "metastore.name" . }}
{{- /* A job cannot be changed, so other values get another job. */}}
{{- $hash := list .Values .Chart.Version | toJson | sha256sum | trunc 8 }}
{{- if .Values.recovery.restore }}
apiVersion: batch/v1
kind: Job
{{ include "metastore.metadata" (list . (print "-restore-" $hash)) }}
spec:
  template:
    metadata: {annotations: {{ toJson .Values.podAnnotations }}}
    spec:
      {{- include "metastore.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - {{ include "metastore.container" . | indent 10 | trim }}
          args:
            - snapshot
            - restore
            - {{ required "recovery.restore needs backup.url" .Values.backup.url | quote }}
            - --name={{ $name }}-0
            - --data-dir=/data/metastore
            - --initial-advertise-peer-urls={{ include "metastore.scheme" . }}://{{ $name }}-0.{{ include "metastore.domain" . }}:2380
            {{- range .Values.recovery.restoreArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with .Values.backup.secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-0}}]
{{- else if .Values.auth.rootPasswordSecret }}
apiVersion: batch/v1
kind: Job
{{ include "metastore.metadata" (list . (print "-auth-" $hash)) }}
spec:
  backoffLimit: 1000
  template:
    metadata: {annotations: {{ toJson .Values.podAnnotations }}}
    spec:
      {{- include "metastore.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - {{ include "metastore.container" . | indent 10 | trim }}
          args: [enable-auth]
          env:
            - {name: ETCDCTL_ENDPOINTS, value: {{ include "metastore.endpoint" . | quote }}}
            {{- include "metastore.credentials" . | indent 12 }}
          resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 128Mi}}
      {{- with include "metastore.tlsSecret" . }}
          volumeMounts: [{name: tls, mountPath: /tls, readOnly: true}]
      volumes: [{name: tls, secret: {secretName: {{ quote . }}}}]
      {{- end }}
{{- end }}
