{{- $labels := include "keepstep.labels" (list . "worker") }}
{{- with .Values.workers }}
{{- $image := .image | default (include "keepstep.image" (list $ (empty (int .gpus) | ternary "worker" "gpu"))) }}
{{- $limits := dict "memory" (print .memoryGb "Gi") }}
{{- $tolerations := .tolerations }}
{{- if int .gpus }}
{{- $_ := set $limits .gpuResource (toString .gpus) }}
{{- $tolerations = append $tolerations (dict "key" .gpuResource "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- with .rdmaResource }}{{ $_ := set $limits . "1" }}{{ end -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $.Release.Name }}-worker}
spec: {selector: {matchLabels: {{ $labels }}}, maxUnavailable: {{ .maxUnavailable }}, unhealthyPodEvictionPolicy: AlwaysAllow}
---
# A new image gives a new name, and so replaces all workers at once. In a rolling update, old workers would join the new head.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $.Release.Name }}-worker-{{ sha256sum $image | trunc 5 }}, labels: {{ $labels }}}
spec:
  replicas: {{ .replicas }}
  serviceName: {{ $.Release.Name }}-worker
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}, annotations: {{ toJson .annotations }}}
    spec:
      {{ with .runtimeClass }}runtimeClassName: {{ . }}{{ end }}
      nodeSelector: {{ toJson .nodeSelector }}
      tolerations: {{ toJson $tolerations }}
      {{- if .onePerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}]
      {{- end }}
      {{- include "keepstep.pod" $ | nindent 6 }}
        # These two hold snapshots and working directories.
        - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: {{ .sharedMemoryGb }}Gi}}
        - {name: tmp, emptyDir: {}}
        - name: cache
          {{- if .cacheClass }}
          ephemeral:
            volumeClaimTemplate:
              spec: {storageClassName: {{ .cacheClass }}, accessModes: [ReadWriteOnce], resources: {requests: {storage: {{ .cacheGb }}Gi}}}
          {{- else }}
          emptyDir: {}
          {{- end }}
      containers:
        - name: worker
          image: {{ $image }}
          args: [worker, --name=$(NODE_NAME), --cpus={{ .cpus }}, --gpus={{ .gpus }}, --temp-dir=/ray]
          resources:
            requests: {cpu: "{{ .cpus }}"{{ if not .cacheClass }}, ephemeral-storage: {{ .cacheGb }}Gi{{ end }}}
            limits: {{ toJson $limits }}
          readinessProbe: {exec: {command: [sh, -c, "grep -qsx raylet /proc/[0-9]*/comm"]}, timeoutSeconds: 10}
          {{- $env := dict "KEEPSTEP_NODE_CACHE" "/cache/keepstep" "KEEPSTEP_NODE_CACHE_GB" .cacheGb "NEEDS_RDMA" .rdmaResource }}
          {{- $mounts := dict "shared-memory" "/dev/shm" "tmp" "/tmp" "cache" "/cache" }}
          {{- include "keepstep.container" (dict "root" $ "env" $env "mounts" $mounts) | nindent 10 }}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
{{- end }}
