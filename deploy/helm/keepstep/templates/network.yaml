{{- $name := .Release.Name }}
{{- $server := printf "podSelector: {matchLabels: %s}" (include "keepstep.labels" (list . "server")) }}
{{- $members := printf "[{%s}, {podSelector: {matchLabels: %s}}]" $server (include "keepstep.labels" (list . "worker")) }}
{{- $policy := .Values.networkPolicy }}
{{- range $part := $policy.enabled | ternary (list "server" "worker" "database") list }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ $name }}-{{ $part }}}
spec:
  podSelector: {matchLabels: {{ include "keepstep.labels" (list $ $part) }}}
  ingress:
    - from: {{ eq $part "database" | ternary (printf "[{%s}]" $server) $members }}
    {{- range eq $part "server" | ternary $policy.apiNamespaces list }}
    - {from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}}}], ports: [{port: 8765}]}
    {{- end }}
  {{- if and (eq $part "worker") $policy.workerEgress }}
  policyTypes: [Ingress, Egress]
  egress:
    - to: {{ $members }}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- toYaml $policy.workerEgress | nindent 4 }}
  {{- else }}
  policyTypes: [Ingress]
  {{- end }}
{{- end }}
{{- if .Values.ingress.host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: {{ $name }}, annotations: {{ toJson .Values.ingress.annotations }}}
spec:
  {{ with .Values.ingress.class }}ingressClassName: {{ . }}{{ end }}
  tls: [{hosts: [{{ quote .Values.ingress.host }}], secretName: {{ quote .Values.ingress.tlsSecret }}}]
  rules:
    - host: {{ quote .Values.ingress.host }}
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: {{ $name }}, port: {name: api}}}}]}
{{- end }}
{{- if .Values.prometheus.tokenSecret }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: {{ $name }}, labels: {{ toJson .Values.prometheus.labels }}}
spec:
  selector: {matchLabels: {{ include "keepstep.labels" (list . "server") }}}
  endpoints:
    - port: api
      interval: 30s
      scrapeTimeout: 30s
      authorization: {credentials: {name: {{ .Values.prometheus.tokenSecret }}, key: token}}
      relabelings: [{targetLabel: job, replacement: keepstep/{{ .Release.Namespace }}/{{ $name }}}] # the alerts need this prefix
{{- end }}
