#!/bin/sh
# A repair command for KeepStep: resets the GPUs or reboots, as KEEPSTEP_REMEDY says. Needs root.
# See docs/how-to/sick-nodes.md. The last line of the output reaches the operator.

started=$(date +%s)

reset_gpus() {
  if command -v nvidia-smi > /dev/null; then
    timeout 300 nvidia-smi --gpu-reset
  else
    timeout 300 amd-smi reset --gpureset --gpu all
  fi
}

# A reset often fails, because another program has the GPU open. A reboot cures the same faults.
if [ "$KEEPSTEP_REMEDY" = reset_gpu ] && reset_gpus; then
  exit 0
fi

# After 10 minutes, KeepStep gives up on the repair, and jobs may run again.
if [ $(($(date +%s) - started)) -gt 540 ]; then
  echo "the reset hung, so it is too late to reboot $KEEPSTEP_NODE"
  exit 1
fi

service=$(grep -oE 'keepstep-(node|server)\.service' /proc/self/cgroup | head -n 1)
if [ -z "$service" ] || [ "$(systemctl is-enabled "$service")" != enabled ]; then
  echo "$KEEPSTEP_NODE needs a reboot, but KeepStep would not start again. Install it with --service"
  exit 1
fi
systemctl reboot || exit
sleep infinity # until the shutdown ends us: the node is not repaired before that
