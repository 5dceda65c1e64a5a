apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $address
healthzPort: 0
containerRuntimeEndpoint: unix:///run/$node.sock
# Nothing outside the cluster can reach it.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$control_plane]
clusterDomain: cluster.local
resolvConf: ""
# Take the machine as it is.
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
failSwapOn: false
makeIPTablesUtilChains: false
maxOpenFiles: $open_files
oomScoreAdj: 0
volumePluginDir: /var/lib/kubelet/volume-plugins
