{{- $name := include "metastore.name" . }}
{{- /* A job cannot be changed, so other values get another job. */}}
{{- $hash := list .Values .Chart.Version | toJson | sha256sum | trunc 8 }}
{{- if .Values.recovery.restore }}
{{- $keys := dict }}
{{- with .Values.recovery.identitySecret }}{{ $_ := set $keys "identity" . }}{{ end }}
{{- with .Values.backup.hmacKeySecret }}{{ $_ := set $keys "hmac-key" . }}{{ end }}
{{- if and .Values.backup.recipients (not $keys.identity) }}{{ fail "the backups are encrypted, so recovery.restore needs recovery.identitySecret" }}{{ end }}
apiVersion: batch/v1
kind: Job
{{ include "metastore.metadata" (list . (print "-restore-" $hash)) }}
spec:
  # The first attempt may find the volume still locked by its pod. Other errors would only repeat.
  backoffLimit: 2
  template:
    metadata: {annotations: {{ toJson .Values.podAnnotations }}}
    spec:
      {{- include "metastore.pod" . | nindent 6 }}
      {{- include "metastore.account" . | nindent 6 }}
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
            {{- range $key, $_ := $keys }}
            - --{{ $key }}-file=/{{ $key }}/{{ $key }}
            {{- end }}
            {{- range .Values.recovery.restoreArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with .Values.backup.secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- range $key, $_ := $keys }}
            - {name: {{ $key }}, mountPath: /{{ $key }}, readOnly: true}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-0}}
        {{- range $key, $secret := $keys }}
        - {name: {{ $key }}, secret: {secretName: {{ quote $secret }}}}
        {{- end }}
{{- end }}
