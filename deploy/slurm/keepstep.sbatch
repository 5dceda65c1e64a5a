#!/bin/bash
# Lends the nodes of a Slurm allocation to a KeepStep server elsewhere. README.md explains how to use it.
#
#SBATCH --job-name=keepstep-nodes
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --no-requeue
#
# --signal: 5 minutes before the time limit, save the jobs on these nodes.
set -euo pipefail
umask 077

[[ -n ${KEEPSTEP_RAY_ADDRESS:-} ]] || { echo "KEEPSTEP_RAY_ADDRESS is not set. To train without a server, use 'srun keepstep launch'." >&2; exit 2; }
environment=${KEEPSTEP_ENV:-$HOME/keepstep-env}
PATH=$environment/bin:$PATH
command -v keepstep > /dev/null || { echo "KeepStep is not installed in $environment. Set KEEPSTEP_ENV to its environment." >&2; exit 1; }

export KEEPSTEP_STATE_DIR=${KEEPSTEP_STATE_DIR:-$HOME/keepstep}  # on a file system that all nodes share
export KEEPSTEP_SHM_ROOT=/dev/shm/ks-$SLURM_JOB_ID KEEPSTEP_TMP_ROOT=/tmp/ks-$SLURM_JOB_ID
export RAY_AUTH_MODE=token RAY_USE_TLS=${RAY_USE_TLS:-1}
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")

# on NODE COMMAND ...: keep a `keepstep` command running on this node until the allocation ends, and leave no files there.
on() {
  # shellcheck disable=SC2016  # the variables belong to the shell on the node
  srun --nodes=1 --ntasks=1 --nodelist="$1" \
    bash -c 'trap "over=1" TERM
             until keepstep "$@" || [[ ${over:-} ]]; do sleep 5; done
             rm -rf "$KEEPSTEP_SHM_ROOT" "$KEEPSTEP_TMP_ROOT"' keepstep "${@:2}" &
}

# jobs_in STATE ...: print the ids of the jobs in these states. It waits for a server that restarts, because no answer is not "no jobs".
jobs_in() {
  local jobs
  until jobs=$(keepstep ls --json); do sleep 2; done
  python -c 'import json, sys
for job in json.load(sys.stdin)["items"]:
    if job["state"] in sys.argv[1:]: print(job["id"])' "$@" <<< "$jobs"
}

# suspend JOB ...: save these jobs, and wait until they have stopped. One that has just ended is refused, which is fine.
suspend() {
  for job in "$@"; do keepstep suspend "$job" || true; done
  for job in "$@"; do while jobs_in PENDING STARTING RUNNING RECOVERING | grep -qx "$job"; do sleep 2; done; done
}

# jobs_here: print the ids of the jobs that train on this allocation's nodes.
jobs_here() {
  python - <<'PY'
import os
from keepstep import Client

with Client() as client:
    here = {node["id"] for node in client.nodes() if node["labels"].get("slurm-job") == os.environ["SLURM_JOB_ID"]}
    for state in ("STARTING", "RUNNING", "RECOVERING"):
        for job in client.list(state):
            if here & {node["node_id"] for node in client.attempts(job["id"])[-1]["nodes"]}:
                print(job["id"])
PY
}

# Save the jobs, leave the cluster, and let the server continue them elsewhere.
leave() {
  local -a jobs steps
  mapfile -t jobs < <(jobs_here)
  suspend "${jobs[@]}"
  mapfile -t steps < <(jobs -p)
  kill "${steps[@]}"
  wait || true
  for job in "${jobs[@]}"; do keepstep resume "$job" || true; done
  exit
}

for node in "${nodes[@]}"; do on "$node" worker --label "slurm-job=$SLURM_JOB_ID"; done
trap leave USR1
wait
