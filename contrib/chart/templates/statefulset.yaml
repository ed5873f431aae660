{{- $name := include "metastore.name" . }}
{{- $scheme := include "metastore.scheme" . }}
{{- $tls := include "metastore.tlsSecret" . }}
{{- $url := printf "%s://$(POD_NAME).%s" $scheme (include "metastore.domain" .) }}
{{- $forced := include "metastore.forced" . }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "metastore.metadata" (list . "") }}
spec:
  {{- if .Values.recovery.restore }}
  replicas: 0
  {{- else if $forced }}
  replicas: 1
  ordinals: {start: {{ $forced }}}
  {{- else }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  serviceName: {{ $name }}-members
  # No member is ready before the others run.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "metastore.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "metastore.labels" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "metastore.pod" . | nindent 6 }}
      {{- include "metastore.account" . | nindent 6 }}
      terminationGracePeriodSeconds: 70
      affinity:
        podAntiAffinity:
          {{- $selector := dict "matchLabels" (include "metastore.labels" . | fromYaml) }}
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" $selector | toJson }}
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
          {{- end }}
      {{- if $forced }}
      initContainers:
        - {{ include "metastore.container" . | replace "name: metastore\n" "name: force\n" | indent 10 | trim }}
          args: [force-new-cluster, /data/metastore]
          resources: {{ toJson .Values.resources }}
          volumeMounts: [{name: data, mountPath: /data}]
      {{- end }}
      containers:
        - {{ include "metastore.container" . | indent 10 | trim }}
          args:
            - --name=$(POD_NAME)
            - --data-dir=/data/metastore
            - --initial-cluster-state=auto
            - --initial-cluster-file=/config/members
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls={{ $url }}:2379
            - --initial-advertise-peer-urls={{ $url }}:2380
            {{- if $tls }}
            - --cert-file=/tls/tls.crt
            - --key-file=/tls/tls.key
            - --peer-cert-file=/tls/tls.crt
            - --peer-key-file=/tls/tls.key
            - --peer-trusted-ca-file=/tls/ca.crt
            - --peer-client-cert-auth
            # A new pod's address is not in DNS yet, so peers are told from clients by the name in their certificate.
            - --peer-skip-client-san-verification
            - --peer-cert-allowed-hostname={{ $name }}-0.{{ include "metastore.domain" . }}
            {{- end }}
            {{- if .Values.tls.clientCertAuth }}
            - --trusted-ca-file=/tls/ca.crt
            - --client-cert-auth
            {{- end }}
            {{- if .Values.auth.rootPasswordSecret }}
            - --root-password-env=ETCDCTL_PASSWORD
            {{- end }}
            {{- if .Values.backup.url }}
            - {{ print "--backup-url=" .Values.backup.url | quote }}
            - --backup-interval={{ .Values.backup.interval }}
            - --backup-changes-interval={{ .Values.backup.changesInterval }}
            - --backup-retention={{ int .Values.backup.retention }}
            {{- if eq (.Values.backup.compression | default "") "none" }}
            - --backup-compression=none
            {{- end }}
            {{- if .Values.backup.recipients }}
            - --backup-recipients-file=/config/recipients
            {{- end }}
            {{- if .Values.backup.hmacKeySecret }}
            - --backup-hmac-key-file=/hmac-key/hmac-key
            {{- end }}
            {{- end }}
            {{- if .Values.recovery.bootstrapDespiteBackups }}
            - --bootstrap-despite-backups
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: METASTORE_HINTS, value: {{ .Files.Get "hints.yaml" | fromYaml | toJson | quote }}}
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $url }}:2379"}
            {{- include "metastore.credentials" . | indent 12 }}
          {{- with .Values.backup.secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A member opens this port when it votes. Until then it may wait for others, which no restart would help.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 43200
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec: {command: [metastore, drain, --wait, --timeout=50s]}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config, readOnly: true}
            {{- if .Values.backup.hmacKeySecret }}
            - {name: hmac-key, mountPath: /hmac-key, readOnly: true}
            {{- end }}
            {{- if $tls }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        {{- with .Values.backup.hmacKeySecret }}
        - {name: hmac-key, secret: {secretName: {{ quote . }}}}
        {{- end }}
        {{- if $tls }}
        - {name: tls, secret: {secretName: {{ quote $tls }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.persistence.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "metastore.metadata" (list . "") }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "metastore.labels" . | nindent 6 }}
