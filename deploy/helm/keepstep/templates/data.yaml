{{- /* What outlives `helm uninstall`. The next installation of the same name takes it over. */}}
{{- range $part, $mode := dict "storage" "ReadWriteMany" "database" "ReadWriteOnce" }}
{{- $values := get $.Values $part }}
{{- if not (or $values.url $values.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: {{ $.Release.Name }}-{{ $part }}, annotations: {helm.sh/resource-policy: keep}}
spec: {accessModes: [{{ $mode }}], resources: {requests: {storage: {{ $values.size }}}}{{ with $values.class }}, storageClassName: {{ . }}{{ end }}}
{{- end }}
{{- end }}
{{- if not .Values.existingSecret }}
{{- $name := include "keepstep.secret" . }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- if and (not $old) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (print .Release.Name "-database")) }}
{{- fail (printf "The secret %s is gone, and a new one cannot open the existing database. Restore it, or set existingSecret" $name) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}, annotations: {helm.sh/resource-policy: keep}}
data:
  KEEPSTEP_SECRETS_KEY: {{ $old.KEEPSTEP_SECRETS_KEY | default (randBytes 32 | replace "+" "-" | replace "/" "_" | b64enc) }}
  {{- range list "KEEPSTEP_TOKEN" "PGPASSWORD" "auth_token" }}
  {{ . }}: {{ get $old . | default (randAlphaNum 48 | b64enc) }}
  {{- end }}
{{- end }}
