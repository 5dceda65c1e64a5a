#!/bin/bash
# Runs KeepStep on the nodes of a Slurm allocation. README.md explains how to use it.
#
#   sbatch keepstep.sbatch [JOB.yaml ...]
#
#SBATCH --job-name=keepstep
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --dependency=singleton
#SBATCH --requeue
#SBATCH --open-mode=append
#
# --signal: 5 minutes before the time limit, save all jobs. --requeue: continue them in the next allocation. --dependency: run one allocation
# at a time, because they share the state folder.
set -euo pipefail
umask 077

environment=${KEEPSTEP_ENV:-$HOME/keepstep-env}
PATH=$environment/bin:$PATH
command -v keepstep > /dev/null || { echo "KeepStep is not installed in $environment. Set KEEPSTEP_ENV to its environment." >&2; exit 1; }

export KEEPSTEP_STATE_DIR=${KEEPSTEP_STATE_DIR:-$HOME/keepstep}  # on a file system that all nodes share
export KEEPSTEP_SHM_ROOT=/dev/shm/ks-$SLURM_JOB_ID KEEPSTEP_TMP_ROOT=/tmp/ks-$SLURM_JOB_ID
export RAY_AUTH_MODE=token RAY_USE_TLS=${RAY_USE_TLS:-1}
saved=$KEEPSTEP_STATE_DIR/saved-for-next-allocation  # ids of suspended jobs
submitted=$KEEPSTEP_STATE_DIR/submitted-$SLURM_JOB_ID  # exists once the specs of this allocation are jobs
START_S=900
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

# --- Mode 1: the nodes join the cluster of a KeepStep server elsewhere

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

if [[ -n ${KEEPSTEP_RAY_ADDRESS:-} ]]; then
  for node in "${nodes[@]}"; do on "$node" worker --label "slurm-job=$SLURM_JOB_ID"; done
  trap leave USR1
  wait
  exit
fi

# --- Mode 2: the allocation brings its own server

# Save all jobs, and ask Slurm for the next allocation.
save() {
  local -a jobs
  mapfile -t jobs < <(jobs_in PENDING STARTING RUNNING RECOVERING)  # waiting ones first, or they would take the place of others
  (( ${#jobs[@]} )) || exit 0
  printf '%s\n' "${jobs[@]}" >> "$saved"
  suspend "${jobs[@]}"
  scontrol requeue "$SLURM_JOB_ID"
  sleep infinity
}

# Give the nodes back if KeepStep cannot start.
wait_a_moment() {
  sleep 1
  (( SECONDS < START_S )) || { echo "KeepStep did not start within $START_S s. The messages above say why." >&2; exit 1; }
}

port=$((20000 + SLURM_JOB_ID % 10000))
address=$(python -c 'import ray; print(ray.util.get_node_ip_address())')
RAY_AUTH_TOKEN=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')
export KEEPSTEP_RAY_ADDRESS=$address:$port RAY_AUTH_TOKEN
on "${nodes[0]}" head --address "$address" --port "$port" --cpus "$SLURM_CPUS_ON_NODE" --gpus "${SLURM_GPUS_ON_NODE:-0}"
until (: < "/dev/tcp/$address/$port") 2> /dev/null; do wait_a_moment; done
for node in "${nodes[@]:1}"; do on "$node" worker; done

# The allocation before is over, and with it all that ran there.
[[ ! -e $KEEPSTEP_STATE_DIR/keepstep.db ]] || keepstep db release
while ! keepstep up --port 0; do sleep 5; done &
until keepstep ls > /dev/null 2>&1; do wait_a_moment; done
trap save USR1

if [[ -e $saved ]]; then
  while read -r job; do keepstep resume "$job" || true; done < "$saved"
  rm "$saved"
fi
if [[ ! -e $submitted ]]; then
  for spec in "$@"; do keepstep submit --detach -f "$spec"; done
  touch "$submitted"
fi

# Wait for the first job, unless there is one. When all jobs have ended, give the nodes back.
(( $# )) || until [[ -n $(jobs_in PENDING STARTING RUNNING RECOVERING) ]]; do sleep 5 & wait $!; done
while [[ -n $(jobs_in PENDING STARTING RUNNING RECOVERING CANCELLING) ]]; do sleep 5 & wait $!; done
keepstep ls
rm "$submitted"
keepstep down
