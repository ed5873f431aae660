{{- $name := include "metastore.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $members := int (.Values.members | default $replicas) }}
{{- if gt $members $replicas }}{{ fail "members is higher than replicas; unset it" }}{{ end }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $before := len (splitList "\n" (trim .data.members)) }}
{{- if le (mul 2 $replicas) $before }}
{{- fail (printf "%d pods are no quorum of the %d members. Keep replicas and set members=%d first; lower replicas when `metastore status` shows that many members" $replicas $before $replicas) }}
{{- end }}
{{- end }}
{{- $listed := until $members }}
{{- if not (kindIs "invalid" .Values.recovery.forceNewClusterFrom) }}
{{- $listed = list (int .Values.recovery.forceNewClusterFrom) }}
{{- if or .Values.recovery.restore (ge (first $listed) $members) }}
{{- fail "recovery.forceNewClusterFrom must be the number of a member's pod, and excludes recovery.restore" }}
{{- end }}
{{- end }}
# The members read this file while they run, so scaling restarts none of them.
apiVersion: v1
kind: ConfigMap
{{ include "metastore.metadata" (list . "") }}
data:
  members: |
    {{- range $listed }}
    {{ $name }}-{{ . }}={{ include "metastore.scheme" $ }}://{{ $name }}-{{ . }}.{{ include "metastore.domain" $ }}:2380
    {{- end }}
