{{- $name := .Release.Name }}
{{- $labels := include "keepstep.labels" (list . "server") -}}
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports: [{name: api, port: 8765}]
---
# Ray's head. This has the name of its pod, because the head's certificate is valid for its host name.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-server-0}
spec:
  selector: {{ $labels }}
  publishNotReadyAddresses: true # training must not depend on the API
  ports: [{name: ray, port: 6379}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}-server}
spec: {selector: {matchLabels: {{ $labels }}}, maxUnavailable: {{ .Values.server.maxUnavailable }}, unhealthyPodEvictionPolicy: AlwaysAllow}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}-server, labels: {{ $labels }}}
spec:
  serviceName: {{ $name }}
  podManagementPolicy: Parallel # or an upgrade could not replace a pod that never became ready
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}, annotations: {{ toJson .Values.server.annotations }}}
    spec:
      nodeSelector: {{ toJson .Values.server.nodeSelector }}
      tolerations: {{ toJson .Values.server.tolerations }}
      {{- include "keepstep.pod" . | nindent 6 }}
        - {name: state, emptyDir: {}}
        - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: 512Mi}}
      containers:
        - name: server
          image: {{ include "keepstep.image" (list . "server") }}
          args: [up, --host=0.0.0.0]
          resources: {{ toJson .Values.server.resources }}
          ports: [{containerPort: 8765}]
          # A migration may take long. /readyz would hide the API's explanation while the database is down.
          startupProbe: {httpGet: {path: /healthz, port: 8765}, timeoutSeconds: 5, periodSeconds: 2, failureThreshold: 1800}
          livenessProbe: {httpGet: {path: /healthz, port: 8765}, timeoutSeconds: 10, failureThreshold: 6}
          {{- $env := dict "KEEPSTEP_STATE_DIR" "/state/server" "HEALTH_RULES" .Values.server.healthRules }}
          {{- $_ := set $env "KEEPSTEP_STORAGE" (.Values.storage.url | default "/storage/keepstep") }}
          {{- $_ := set $env "KEEPSTEP_DATABASE_URL" (.Values.database.url | default (printf "postgresql://keepstep@%s-database/keepstep" $name)) }}
          {{- if not .Values.database.url }}{{ $_ := set $env "DATABASE_ADDRESS" (print $name "-database:5432") }}{{ end }}
          {{- with .Values.ingress.host }}{{ $_ := set $env "KEEPSTEP_PUBLIC_URL" (print "https://" .) }}{{ end }}
          {{- /* A Unix user lacks the login for a bucket, and the nodes of another Ray may be unable to switch to it. */}}
          {{- $_ := set $env "KEEPSTEP_ISOLATE_ADMINS" (and (eq .Values.podSecurity "baseline") (not (or .Values.storage.url .Values.rayAddress))) }}
          {{- $options := dict "root" . "server" true "env" (mergeOverwrite $env .Values.server.env) "envFrom" .Values.server.envFrom }}
          {{- include "keepstep.container" (set $options "mounts" (dict "state" "/state")) | nindent 10 }}
            - {name: PGPASSWORD, valueFrom: {{ include "keepstep.password" . }}}
            {{- range list "KEEPSTEP_TOKEN" "KEEPSTEP_SECRETS_KEY" }}
            - {name: {{ . }}, valueFrom: {secretKeyRef: {name: {{ include "keepstep.secret" $ }}, key: {{ . }}}}}
            {{- end }}
        - name: ray # a container of its own, so that jobs outlive the server
          image: {{ include "keepstep.image" (list . "server") }}
          args: [{{ if .Values.rayAddress }}worker{{ else }}head{{ end }}, --cpus=0, --gpus=0, --temp-dir=/ray]
          resources: {{ toJson .Values.server.headResources }}
          {{- include "keepstep.container" (dict "root" . "mounts" (dict "shared-memory" "/dev/shm")) | nindent 10 }}
