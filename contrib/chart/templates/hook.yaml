{{- $name := include "metastore.name" . }}
{{- $tls := include "metastore.tlsSecret" . }}
{{- /* The step of `metastore chart-hook` for each event. A rollback runs the hooks of the revision that it returns to. */}}
{{- $steps := dict "pre-upgrade,pre-rollback" "scale" }}
{{- if or (include "metastore.forced" .) .Values.recovery.restore }}
{{- $steps = dict "pre-upgrade" "recover" "pre-rollback" "repeat-recovery" }}
{{- end }}
{{- $members := .Values.recovery.restore | ternary "" (include "metastore.members" .) }}
{{- $access := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
# Only the hook has these permissions, and only while it runs. The members have no token at all.
apiVersion: v1
kind: ServiceAccount
{{ include "metastore.metadata" (list . "-hook") }}
  annotations: {{ toJson $access }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "metastore.metadata" (list . "-hook") }}
  annotations: {{ toJson $access }}
rules:
  - {apiGroups: [""], verbs: [get, patch], resources: [configmaps], resourceNames: [{{ $name }}]}
  - {apiGroups: [""], verbs: [get, patch], resources: [pods], resourceNames: [{{ range until 9 }}{{ $name }}-{{ . }}, {{ end }}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "metastore.metadata" (list . "-hook") }}
  annotations: {{ toJson $access }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-hook}
subjects: [{kind: ServiceAccount, name: {{ $name }}-hook, namespace: {{ quote .Release.Namespace }}}]
{{- range $events, $step := $steps }}
---
apiVersion: batch/v1
kind: Job
{{ include "metastore.metadata" (list $ (print "-" $step)) }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Less than Helm's default timeout, so that a pod that starts late does not change the list after Helm has given up.
  activeDeadlineSeconds: 280
  ttlSecondsAfterFinished: 3600
  template:
    metadata: {annotations: {{ toJson $.Values.podAnnotations }}}
    spec:
      {{- include "metastore.pod" $ | nindent 6 }}
      serviceAccountName: {{ $name }}-hook
      restartPolicy: Never
      containers:
        - {{ include "metastore.container" $ | indent 10 | trim }}
          args:
            - chart-hook
            - {{ $step }}
            - --name={{ $name }}
            - {{ print "--members=" $members | quote }}
            - "--client-url={{ include "metastore.scheme" $ }}://{}.{{ include "metastore.domain" $ }}:2379"
          env:
            {{- include "metastore.credentials" $ | indent 12 }}
          resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 128Mi}}
      {{- with $tls }}
          volumeMounts: [{name: tls, mountPath: /tls, readOnly: true}]
      volumes: [{name: tls, secret: {secretName: {{ quote . }}}}]
      {{- end }}
{{- end }}
