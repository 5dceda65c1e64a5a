"""Why a launch stops before its job has finished, and whether Slurm should start it again."""

import math
import signal
import time
from dataclasses import dataclass, field

from api.cli.launch.allocation import POD_GRACE_S, SlurmJob, find_slurm_job, is_pod
from api.cli.launch.terminal import say
from keepstep.client.run_folders import JobRecord
from orchestrator.cluster.processes.node_drain import read_drain_seconds

FAILED = 1
UNAVAILABLE = 75  # EX_TEMPFAIL: a node, the network or the storage has failed, so try again
MAX_STALLED_LAUNCHES = 3


@dataclass(frozen=True)
class Interruption:
    """``seconds``: until everything is killed, if that is known. ``bad_nodes``: to exclude."""

    why: str
    exit_code: int
    seconds: float | None = None
    wants_requeue: bool = False
    bad_nodes: list[str] = field(default_factory=list)
    signaled_at: float = math.inf  # Unix seconds; the ranks may have got that signal too


def read_signal(number: int) -> Interruption:
    signaled_at = time.time()
    seconds = read_drain_seconds() or (POD_GRACE_S if is_pod() else None)
    ends_allocation = False
    if find_slurm_job():
        left_s, ends_allocation = SlurmJob(find_slurm_job()).explain_signal(number)
        seconds = max(0.0, left_s) if left_s < 3600 else seconds
    why = f"got {signal.Signals(number).name}"
    return Interruption(why, 128 + number, seconds, ends_allocation, signaled_at=signaled_at)


def requeue(record: JobRecord, bad_nodes: list[str], may_start_over: bool) -> None:
    """Ask Slurm for another allocation, unless the job would only repeat this one.

    ``may_start_over``: the user has allowed a restart.
    """
    if record.job["protection"] == "none" and record.stalled_launches and not may_start_over:
        say("not requeued, because nothing new was saved. --max-restarts allows to start over")
    else:
        requeue_without(bad_nodes, 0 if may_start_over else record.stalled_launches)


def requeue_without(bad_nodes: list[str], stalled_launches: int) -> None:
    if stalled_launches >= MAX_STALLED_LAUNCHES:
        say(
            f"not requeued, because {stalled_launches} launches in a row have saved nothing new. "
            "Check that the script saves within the time limit, and submit it again"
        )
    elif problem := SlurmJob(find_slurm_job()).requeue(bad_nodes):
        say(f"Slurm did not requeue the job: {problem}")
    else:
        excluded = ", ".join(bad_nodes)
        say(f"requeued{excluded and ' without '}{excluded}")
