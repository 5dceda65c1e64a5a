# Makes /sys read-only, and shows only the cgroups of our namespace in it.
set -eu
umount --lazy /sys
mount -t sysfs -o ro none /sys
mount -t tmpfs none /sys/fs/cgroup
for controllers in $(cut -d: -f2 /proc/self/cgroup); do
  mount --mkdir -t cgroup -o "${controllers/#name/none,name}" cgroup "/sys/fs/cgroup/${controllers#name=}"
done
