"""What Slurm or Kubernetes has given to this launch: its place among the nodes, and its time."""

import math
import os
import re
import signal
import socket
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass

from api.cli.launch.options import LaunchOptions, name_script
from keepstep.client.discovery import process_start_time
from keepstep.client.errors import BadInput

ALLOCATION = "KEEPSTEP_ALLOCATION"  # the same in a pod and in its replacements
POD_GRACE_S = 30.0  # the default of Kubernetes, which does not show a pod its own
KILL_WAIT_S = 30.0  # the default of Slurm
SCONTROL_S = 10.0
REFRESH_S = 300.0  # an admin may change the time limit
WARNING_S = 900.0  # `sbatch --signal` is taken to warn at most so early, or by a tenth of the limit


@dataclass(frozen=True)
class Allocation:
    """``id`` stays the same after a requeue, and ``restart_id`` changes. Empty: there is none.

    Only under Slurm does ``restart_id`` count the requeues.
    ``task`` tells apart equal commands that train separately, as in an array.
    ``group`` is the same on all nodes of this launch, and empty if it has only one.
    ``index``: this node's number, if it has one. ``count``: the nodes to expect, with spares.
    """

    id: str
    restart_id: int
    task: str
    group: str
    index: int | None
    count: int
    min_nodes: int
    max_nodes: int


def read_allocation(options: LaunchOptions) -> Allocation:
    """Raises BadInput."""
    env = os.environ
    job = find_slurm_job()
    restart_id = int(env.get("SLURM_RESTART_COUNT", 0))
    task = env.get("SLURM_ARRAY_TASK_ID", "")
    if not job and env.get(ALLOCATION):
        restart_id = round(100 * process_start_time(1))  # a new pod has a new first process
    tasks = int(env.get("SLURM_STEP_NUM_TASKS", 1)) if job else 1
    fewest, most = (1, 1) if options.standalone else options.nnodes or (tasks, tasks)
    pod_index = env.get("JOB_COMPLETION_INDEX", "")
    count = most
    index: int | None
    if tasks > 1 and not options.standalone:
        count = int(env["SLURM_STEP_NUM_NODES"])
        if tasks != count or count < fewest:
            raise BadInput(
                f"srun has started {tasks} tasks on {count} nodes, but launch needs one on each "
                f"node; use `srun --nodes={max(count, fewest)} --ntasks-per-node=1`"
            )
        group, index = f"{job} {restart_id} {env['SLURM_STEP_ID']}", int(env["SLURM_NODEID"])
    elif most > 1:
        # The pods of an indexed Job are named JOB-INDEX.
        pods = socket.gethostname().rpartition("-")[0] if pod_index else ""
        if not (meeting_point := options.rdzv_endpoint or options.master_addr or pods):
            raise BadInput(
                "needs the other nodes; start it with srun or in an indexed Job, or give each node "
                "the same --rdzv-endpoint",
                field="--nnodes",
            )
        # Not the arguments: they may differ by node, or hold a date.
        training = options.name or name_script(options.command)
        group = f"{meeting_point} {options.master_port} {options.rdzv_id} {training}"
        index = int(pod_index) if pod_index and options.node_rank is None else options.node_rank
    else:
        group, index = "", 0
        task = "-".join(filter(None, (task, env["SLURM_PROCID"] if tasks > 1 else pod_index)))
    name = job or env.get(ALLOCATION, "")
    return Allocation(name, restart_id, task, group, index, count, fewest, most)


def find_slurm_job() -> str:
    """Return the id of our Slurm job, or "". An array's plain id would mean all its tasks."""
    if "SLURM_ARRAY_JOB_ID" in os.environ:
        return f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ['SLURM_ARRAY_TASK_ID']}"
    return os.environ.get("SLURM_JOB_ID", "")


def is_pod() -> bool:
    return "KUBERNETES_SERVICE_HOST" in os.environ


class SlurmJob:
    """Our job, as Slurm has last shown it. Without `scontrol`, only its variables are known."""

    def __init__(self, job_id: str) -> None:
        self._id = job_id
        self._fields: dict[str, str] = {}
        self._refresh_at = 0.0

    def _refresh(self) -> None:
        self._refresh_at = time.monotonic() + REFRESH_S
        pairs = re.findall(r"(\w+)=(\S*)", _run_scontrol("show", "job", "-o", self._id).stdout)
        self._fields = dict(reversed(pairs))  # later ones may be part of the user's texts

    def _read_time(self, name: str) -> float:
        text = self._fields.get(f"{name}Time") or os.environ.get(f"SLURM_JOB_{name.upper()}_TIME")
        return float(text) if text and text.isdecimal() else math.inf

    @property
    def left_s(self) -> float:
        return self._read_time("End") - time.time()

    @property
    def _limit_s(self) -> float:
        return max(0.0, self._read_time("End") - min(self._read_time("Start"), time.time()))

    def must_save(self, needed_s: float) -> bool:
        """Return whether the time limit is near. ``needed_s``: how long a save should take."""

        def is_near() -> bool:
            return self.left_s < max(needed_s, min(self._limit_s / 10, 300.0))

        if is_near() or time.monotonic() > self._refresh_at:
            self._refresh()
        return is_near()

    def explain_signal(self, number: int) -> tuple[float, bool]:
        """Return the seconds that a signal leaves, and whether it warns of the allocation's end.

        That end is a preemption or the time limit. After `scancel`, the job no longer runs.
        After `scancel --signal=TERM` it does, so only SIGUSR1 can warn of the limit.
        """
        self._refresh()
        if self._fields.get("JobState") != "RUNNING":
            kill_wait = re.search(r"KillWait *= (\d+)", _run_scontrol("show", "config").stdout)
            return float(kill_wait[1]) if kill_wait else KILL_WAIT_S, False
        is_preempted = self._read_time("Preempt") < math.inf
        is_late = self.left_s < min(max(WARNING_S, self._limit_s / 10), self._limit_s * 0.75)
        return self.left_s, is_preempted or (is_late and number == signal.SIGUSR1)

    def has_lost_nodes(self) -> bool:
        self._refresh()
        granted = os.environ.get("SLURM_JOB_NUM_NODES")
        return self._fields.get("NumNodes", granted) != granted

    def requeue(self, bad_nodes: list[str]) -> str:
        """Put the job back into the queue, which ends it. Return why that failed, or ""."""
        self._refresh()
        if self._fields.get("JobState", "RUNNING") != "RUNNING":
            return "it has already left the state RUNNING"
        result = _run_scontrol("requeue", self._id)
        if result.returncode:
            return result.stderr.strip()
        if bad_nodes:  # Slurm accepts that only for a job that waits
            excluded = {self._fields.get("ExcNodeList", ""), *bad_nodes} - {"", "(null)"}
            _run_scontrol("update", f"JobId={self._id}", f"ExcNodeList={','.join(excluded)}")
        return ""


def _run_scontrol(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["scontrol", *arguments]
    env = os.environ | {"SLURM_TIME_FORMAT": "%s"}
    with suppress(OSError, subprocess.TimeoutExpired):
        return subprocess.run(
            command, env=env, capture_output=True, errors="replace", timeout=SCONTROL_S, check=False
        )
    return subprocess.CompletedProcess(command, 1, "", "scontrol is missing or does not answer")
