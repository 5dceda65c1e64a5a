{{- if not .Values.database.url }}
{{- $labels := include "keepstep.labels" (list . "database") -}}
apiVersion: v1
kind: Service
metadata: {name: {{ .Release.Name }}-database}
spec: {selector: {{ $labels }}, ports: [{port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ .Release.Name }}-database, labels: {{ $labels }}}
spec:
  serviceName: {{ .Release.Name }}-database
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.server.nodeSelector }}
      tolerations: {{ toJson .Values.server.tolerations }}
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: data, persistentVolumeClaim: {claimName: {{ .Release.Name }}-database}}]
      containers:
        - name: postgres
          image: {{ .Values.database.image }}
          env:
            - {name: POSTGRES_USER, value: keepstep}
            - {name: POSTGRES_PASSWORD, valueFrom: {{ include "keepstep.password" . }}}
            - {name: PGDATA, value: /var/lib/postgresql/data/pgdata} # a new volume may contain lost+found, which initdb refuses
          readinessProbe: {exec: {command: [pg_isready, --host=127.0.0.1, --username=keepstep]}, timeoutSeconds: 10}
          resources: {{ toJson .Values.database.resources }}
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
{{- end }}
