{{- /* What values.schema.json cannot explain. */}}
{{- with .Values }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,38}$" $.Release.Name) }}
{{- fail "The release's name becomes part of host names. Start it with a letter, and use at most 39 letters, digits and hyphens" }}
{{- else if ge (float64 .workers.sharedMemoryGb) (float64 .workers.memoryGb) }}
{{- fail "Shared memory counts against a worker's memory. Set workers.memoryGb above workers.sharedMemoryGb" }}
{{- else if and .storage.url (or .storage.existingClaim .storage.class) }}
{{- fail "storage.url replaces the volume. Remove storage.existingClaim and storage.class" }}
{{- else if regexMatch "://[^/@]*:[^@]*@|password=" .database.url }}
{{- fail "Everyone who may view pods could read the password in database.url. Move it to database.passwordSecret" }}
{{- else if and .database.url (not (or .database.passwordSecret .existingSecret)) }}
{{- fail "database.url needs a password. Set database.passwordSecret to a secret with the key `password`" }}
{{- else if and (or .ingress.host .prometheus.tokenSecret) .networkPolicy.enabled (not .networkPolicy.apiNamespaces) }}
{{- fail "The network policy would block your ingress controller and Prometheus. List their namespaces in networkPolicy.apiNamespaces" }}
{{- else if and .rayAddress (or .networkPolicy.enabled (not .existingSecret)) }}
{{- fail "With rayAddress, put that cluster's token into existingSecret. Set networkPolicy.enabled=false, so that its pods reach ours" }}
{{- end }}
{{- end }}
