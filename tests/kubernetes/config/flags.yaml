etcd:
  data-dir: /run/etcd
  heartbeat-interval: 500
  election-timeout: 2500
kube-apiserver:
  etcd-servers: http://127.0.0.1:2379
  advertise-address: $control_plane
  service-cluster-ip-range: 10.89.0.0/24
  tls-cert-file: server.pem
  tls-private-key-file: server.pem
  token-auth-file: tokens.csv
  authorization-mode: RBAC
  service-account-issuer: cluster
  service-account-key-file: server.pem
  service-account-signing-key-file: server.pem
  kubelet-preferred-address-types: InternalIP
kube-controller-manager:
  kubeconfig: kubeconfig.yaml
  leader-elect: false
  secure-port: 0
  root-ca-file: ca.pem
  flex-volume-plugin-dir: plugins
  node-monitor-grace-period: 10m # a busy machine must not lose nodes
  pvclaimbinder-sync-period: 3s
kube-scheduler:
  kubeconfig: kubeconfig.yaml
  leader-elect: false
  secure-port: 0
kube-proxy:
  kubeconfig: kubeconfig.yaml
  hostname-override: node-1
  proxy-mode: nftables
  conntrack-max-per-core: 0 # or it would set a limit of the whole machine
  oom-score-adj: 0
