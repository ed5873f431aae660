{{/* Refuses values that contradict each other, or with which a restarted member could not reach the others. */}}
{{- define "metastore.check" -}}
{{- $name := include "metastore.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $secret := include "metastore.tlsSecret" . }}
{{- if and .Values.tls.clientCertAuth (not $secret) }}{{ fail "tls.clientCertAuth needs tls.secretName or tls.issuerRef" }}{{ end }}
{{- if and (or .Values.backup.recipients .Values.backup.hmacKeySecret) (not .Values.backup.url) }}{{ fail "the keys for backups need backup.url" }}{{ end }}
{{- with include "metastore.forced" . }}
  {{- if or $.Values.recovery.restore (ge (int .) (int $.Values.replicas)) }}
    {{- fail "recovery.forceNewClusterFrom must be the number of a member's pod, and excludes recovery.restore" }}
  {{- end }}
  {{- /* An install runs no hook, so nothing would notice that the other volumes have a quorum. */}}
  {{- if and $.Release.IsInstall (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%s" $name .)) }}
    {{- fail "recovery.forceNewClusterFrom is not for an install. Install without it, and set it with an upgrade if the pods find no quorum" }}
  {{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- $before := "" }}
  {{- range .spec.template.spec.volumes }}{{ if eq .name "tls" }}{{ $before = .secret.secretName }}{{ end }}{{ end }}
  {{- if ne (empty $before) (empty $secret) }}
    {{- fail "tls cannot be turned on or off after the install, because the members know each other by their URLs. To correct a release that has never started, uninstall it and install it again. Otherwise restore a backup into another release" }}
  {{- end }}
  {{- if not (contains (printf "%s:2380" (include "metastore.domain" $)) (toJson .spec.template.spec)) }}
    {{- fail "clusterDomain cannot be changed after the install, because the members know each other by their URLs" }}
  {{- end }}
  {{- /* Without the former secret no pod has started, so a wrong name or issuer can be corrected. */}}
  {{- with and $before (lookup "v1" "Secret" $namespace $before) }}
    {{- $old := dig "data" "ca.crt" "" . | b64dec | trim }}
    {{- $new := lookup "v1" "Secret" $namespace $secret | dig "data" "ca.crt" "" | b64dec | trim }}
    {{- if and (ne $before $secret) (or (empty $new) (ne $old $new)) }}
      {{- fail (printf "the secret %s does not exist or has another ca.crt than %s, so restarted members might not trust the others" $secret $before) }}
    {{- end }}
    {{- with and $.Values.tls.issuerRef (lookup "cert-manager.io/v1" "Certificate" $namespace $name) }}
      {{- $issuer := $.Values.tls.issuerRef }}
      {{- if or (ne .spec.issuerRef.name $issuer.name) (ne (.spec.issuerRef.kind | default "Issuer") ($issuer.kind | default "Issuer")) }}
        {{- fail "tls.issuerRef cannot be changed after the install, because the members would get the new CA at different times and not trust each other" }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
