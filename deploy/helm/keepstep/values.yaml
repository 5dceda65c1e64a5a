image:
  registry: "" # holds keepstep-server, keepstep-worker and keepstep-gpu
  tag: "" # default: the chart's version
  pullSecrets: [] # such as [{name: registry}]
# baseline: pods start as root, and give each project a Unix user. restricted: no root, so every submitter can become an admin.
podSecurity: baseline
existingSecret: "" # with KEEPSTEP_TOKEN, KEEPSTEP_SECRETS_KEY, PGPASSWORD and auth_token; default: Helm generates one
drainSeconds: 300 # for jobs to save their state before a pod stops
rayAddress: "" # host:port of an existing Ray cluster
env: {} # for all of KeepStep's containers. Jobs with a Unix user inherit a list, which KEEPSTEP_INHERIT_ENV extends
volumes: [] # such as your data sets, for the server and the workers
volumeMounts: []

workers:
  replicas: 2
  cpus: 4
  memoryGb: 16 # includes what is in shared memory
  sharedMemoryGb: 8
  gpus: 0
  gpuResource: nvidia.com/gpu
  runtimeClass: "" # such as nvidia, where that is not the default runtime
  rdmaResource: "" # of your device plugin, such as rdma/rdma_shared_device_a
  cacheGb: 20 # for the packages and inputs of jobs
  cacheClass: "" # a storage class; default: the machine's own disk
  image: "" # your own, built on keepstep-worker or keepstep-gpu
  onePerMachine: true # false is for trials: parity partners may then fail together
  maxUnavailable: 100% # the disruption budget
  annotations: {}
  nodeSelector: {}
  tolerations: []

server:
  env: {} # settings, such as {KEEPSTEP_KEEP_DAYS: 90}
  envFrom: [] # secret settings, such as [{secretRef: {name: oidc}}]
  healthRules: "" # the text of health.toml
  resources: {requests: {cpu: 250m}, limits: {memory: 2Gi}}
  headResources: {requests: {cpu: 500m}, limits: {memory: 4Gi}} # Ray's head, and one process per job
  maxUnavailable: 1 # with 0, `kubectl drain` waits until you delete the pod
  annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "false", karpenter.sh/do-not-disrupt: "true"}
  nodeSelector: {} # this and the tolerations also place the database
  tolerations: []

storage:
  class: "" # it must offer ReadWriteMany; default: the cluster's
  size: 500Gi
  existingClaim: ""
  url: "" # a bucket instead of a volume, such as s3://bucket/path
  credentialsSecret: "" # with the bucket's variables, such as AWS_ACCESS_KEY_ID

database:
  url: "" # your own PostgreSQL, such as postgresql://keepstep@host/keepstep
  passwordSecret: "" # with its key `password`
  image: docker.io/library/postgres:16.14-trixie
  class: ""
  size: 10Gi
  resources: {requests: {cpu: 250m}, limits: {memory: 1Gi}}

ingress:
  host: ""
  class: ""
  tlsSecret: "" # default: the controller's own certificate
  annotations: {}

prometheus:
  tokenSecret: "" # with a viewer's token in its key `token`; adds a ServiceMonitor
  labels: {} # by which your Prometheus selects it

networkPolicy:
  enabled: true
  apiNamespaces: [] # whose pods may reach the API: those of your ingress controller and Prometheus
  workerEgress: [] # egress rules. With any, workers reach only these, DNS, the server and each other
