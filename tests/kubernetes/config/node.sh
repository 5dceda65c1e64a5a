# Runs a node in its own mount, UTS and cgroup namespaces, from its folder: node.sh NAME ADDRESS LOGS
set -eu
hostname "$1"
ip address add "$2/24" dev nodes
bash "$(dirname "$0")/mount-cgroups.sh"
mount --bind lib /var/lib
mount --bind "$3" /var/log
mount --mkdir -t tmpfs none /run/containerd
mount --mkdir -t tmpfs none /run/netns
mount --make-rshared /

containerd --config containerd.toml > /var/log/containerd.log 2>&1 &
until ctr --address "/run/$1.sock" version; do sleep 1; done
kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip "$2" &
wait -n
