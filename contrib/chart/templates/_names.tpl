{{/* The alerts find their job by the word "metastore". */}}
{{- define "metastore.name" -}}
{{- $name := contains "metastore" .Release.Name | ternary .Release.Name (printf "%s-metastore" .Release.Name) }}
{{- if gt (len $name) 46 }}{{ fail "the release name is too long for the names of pods and jobs; use at most 36 characters" }}{{ end }}
{{- $name }}
{{- end }}

{{- define "metastore.domain" -}}
{{ include "metastore.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "metastore.tlsSecret" -}}
{{ .Values.tls.secretName | default (empty .Values.tls.issuerRef | ternary "" (printf "%s-tls" (include "metastore.name" .))) }}
{{- end }}

{{- define "metastore.scheme" -}}
http{{ if include "metastore.tlsSecret" . }}s{{ end }}
{{- end }}

{{- define "metastore.endpoint" -}}
{{ include "metastore.scheme" . }}://{{ include "metastore.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}

{{- define "metastore.labels" -}}
app.kubernetes.io/name: metastore
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Takes the context and a suffix for the name. */}}
{{- define "metastore.metadata" -}}
metadata:
  name: {{ include "metastore.name" (first .) }}{{ last . }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels:
    {{- include "metastore.labels" (first .) | nindent 4 }}
{{- end }}

{{/* The number of the pod that is forced, or nothing. */}}
{{- define "metastore.forced" -}}
{{- $number := .Values.recovery.forceNewClusterFrom }}
{{- if and (not (kindIs "invalid" $number)) (ge (int $number) 0) }}{{ int $number }}{{ end }}
{{- end }}

{{/* The text of --initial-cluster-file. */}}
{{- define "metastore.members" -}}
{{- $name := include "metastore.name" . }}
{{- $forced := include "metastore.forced" . }}
{{- range empty $forced | ternary (until (int .Values.replicas)) (list $forced) }}
{{- printf "%s-%v=%s://%s-%v.%s:2380\n" $name . (include "metastore.scheme" $) $name . (include "metastore.domain" $) }}
{{- end }}
{{- end }}
