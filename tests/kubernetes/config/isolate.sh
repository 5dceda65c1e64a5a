# Sets up the cluster's mount and network namespaces: isolate.sh ADDRESS
set -eu
mount -t tmpfs none /run
resolver=$(realpath -m /etc/resolv.conf)
[[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
mount --bind resolv.conf "$resolver"

# Only the sysctls of our own network stay writable.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
# The kubelet insists on changing these for the whole machine, so it gets plain files.
for name in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
  cat "/proc/sys/$name" > "/run/${name##*/}"
  mount --bind "/run/${name##*/}" "/proc/sys/$name"
done

ip link set lo up
ip link add nodes up type bridge
ip address add "$1/24" dev nodes
ip route add default dev nodes
