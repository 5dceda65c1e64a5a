{{/* Takes the chart's context and a component. */}}
{{- define "keepstep.labels" -}}
{app.kubernetes.io/name: keepstep, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* Takes the chart's context and a target of the Dockerfile. */}}
{{- define "keepstep.image" -}}
{{ with (first .).Values.image.registry }}{{ . }}/{{ end -}}
keepstep-{{ last . }}:{{ (first .).Values.image.tag | default (first .).Chart.AppVersion }}
{{- end }}

{{- define "keepstep.secret" }}{{ .Values.existingSecret | default (print .Release.Name "-secrets") }}{{ end }}

{{- define "keepstep.password" -}}
{{- if .Values.database.passwordSecret -}}
{secretKeyRef: {name: {{ .Values.database.passwordSecret }}, key: password}}
{{- else -}}
{secretKeyRef: {name: {{ include "keepstep.secret" . }}, key: PGPASSWORD}}
{{- end }}
{{- end }}

{{/* What the pods of the server and the workers share. It ends inside the list of volumes. */}}
{{- define "keepstep.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false # a service named `keepstep` would set KEEPSTEP_PORT
shareProcessNamespace: true # the pod reaps orphans, and the server finds its raylet among the processes
terminationGracePeriodSeconds: {{ add .Values.drainSeconds 30 }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
securityContext:
  seccompProfile: {type: RuntimeDefault}
  {{- if eq .Values.podSecurity "restricted" }}
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  {{- else }}
  runAsUser: 0
  runAsGroup: 0
  {{- end }}
volumes:
  {{- range .Values.volumes }}
  - {{ toJson . }}
  {{- end }}
  {{- if not .Values.storage.url }}
  - {name: storage, persistentVolumeClaim: {claimName: {{ .Values.storage.existingClaim | default (print .Release.Name "-storage") }}}}
  {{- end }}
  - {name: ray, emptyDir: {}}
{{- end }}

{{/* What KeepStep's containers share. Takes `root`, and optionally `server`, `env`, `envFrom` and `mounts`. It ends inside `env`. */}}
{{- define "keepstep.container" -}}
{{- $values := .root.Values -}}
command: [bash, -ec, {{ .root.Files.Get "start.sh" | toJson }}, start]
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  {{- /* The server has a capability or a group that the head lacks. So the kernel closes its /proc to the head's container. */}}
  {{- if eq $values.podSecurity "baseline" }}
  capabilities: {drop: [ALL], add: [CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID, SETUID{{ if .server }}, NET_BIND_SERVICE{{ end }}]}
  {{- else }}
  capabilities: {drop: [ALL]}
  runAsGroup: {{ if .server }}1001{{ else }}1000{{ end }}
  {{- end }}
volumeMounts:
  {{- range $name, $path := merge (dict "ray" "/ray") (.mounts | default dict) }}
  - {name: {{ $name }}, mountPath: {{ $path }}}
  {{- end }}
  {{- if not $values.storage.url }}
  - {name: storage, mountPath: /storage}
  {{- end }}
  {{- range $values.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- $sources := .envFrom | default list }}
{{- with $values.storage.credentialsSecret }}{{ $sources = append $sources (dict "secretRef" (dict "name" .)) }}{{ end }}
envFrom: {{ toJson $sources }}
env:
  - {name: RAY_AUTH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "keepstep.secret" .root }}, key: auth_token}}}
  {{- $env := dict "RAY_AUTH_MODE" "token" "RAY_USE_TLS" 1 "KEEPSTEP_DRAIN_SECONDS" $values.drainSeconds }}
  {{- $_ := set $env "KEEPSTEP_RAY_ADDRESS" ($values.rayAddress | default (print .root.Release.Name "-server-0:6379")) }}
  {{- range $name, $value := mergeOverwrite $env $values.env (.env | default dict) }}
  - {name: {{ $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | toJson }}}
  {{- end }}
{{- end }}
