"""Puts incidents into words. PURE."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from keepstep import schemas
from keepstep.protocol.report import Source
from workers.contract.messages import FailureClass, FollowUp

TITLES = {
    "exception": "{who} raised an exception",
    "exit_code": "{who} exited with an error",
    "signal": "{who} was killed",
    "oom_killed": "{who} ran out of memory",
    "disk_full": "A disk was full",
    "hang": "{who} hung",
    "non_finite": "Weights or metrics became NaN",
    "internal_error": "KeepStep's own code crashed",
    "node_lost": "A node was lost",
    "network": "Nodes could not reach each other",
    "hardware": "Hardware failed",
    "cannot_start": "The script could not start",
    "replicas_differ": "Replicas differed",
    "storage_unavailable": "Storage did not respond",
}
ACTIONS = {
    FollowUp.RESTART: "Restart in place",
    FollowUp.RESTART_RANK: "Restart of one rank",
    FollowUp.REPLACE: "Node replacement",
    FollowUp.RESIZE: "Resize",
    FollowUp.RELAUNCH: "Back to the queue",
    FollowUp.STOP: "No restart",
}
SOURCES = {
    Source.MEMORY: "memory",
    Source.PEER: "other nodes' memory",
    Source.STORAGE: "storage",
    Source.NONE: "",
}
# The name, and the next step.
CLASSES = {
    FailureClass.USER: ("Script", "Look for the cause in the script and its input."),
    FailureClass.OUT_OF_MEMORY: ("Memory", "Use a smaller batch, or give the job more memory."),
    FailureClass.DISK_FULL: ("Disk", "Free some space on that disk."),
    FailureClass.INFRASTRUCTURE: (
        "Infrastructure",
        "If this happens again, check the nodes, the network and the storage.",
    ),
    FailureClass.INTERNAL: ("KeepStep", "Report this bug with the traceback below."),
    FailureClass.UNKNOWN: ("Unknown", "Read the log from just before the failure."),
}
VERDICTS = {
    "exact": "The resume matched, bit for bit",
    "close": "The resume matched within rounding",
    "differs": "The resume did not match",
    "unverified": "KeepStep could not check the resume",
}
PHASES = {
    "detect": "Notice the failure",
    "stop": "Stop all ranks",
    "launch": "Start new ranks",
    "load": "Script loads",
    "restore": "Restore",
    "first_step": "Reach a new step",
}


class RecoveryPhaseRow(NamedTuple):
    name: str
    ms: float


def link_incident(job_id: str, incident: schemas.Incident) -> str:
    path = f"/jobs/{job_id}/incidents/{incident['attempt']}/{incident['generation']}"
    return f"{path}?number={incident['number']}" if incident["number"] else path


def name_incident(incident: schemas.Incident) -> str:
    """Return a title such as "Rank 1 hung"."""
    rank = incident["blamed_rank"]
    who = "Training" if rank is None else f"Rank {rank}"
    title = TITLES.get(incident["cause"], incident["cause"]).replace("{who}", who)
    return f"Drill: {title}" if incident["drill"] else title


def list_phases(incident: schemas.Incident) -> list[RecoveryPhaseRow]:
    """Return the measured phases of the recovery. Each starts where the previous one ends."""
    measured = incident["phases_ms"]
    has_recovered = incident["recovery_seconds"] is not None
    return [
        RecoveryPhaseRow(name, measured[phase])
        for phase, name in PHASES.items()
        if phase in measured and (has_recovered or phase != "first_step")
    ]


def group_stacks(incident: schemas.Incident) -> list[tuple[list[int], str]]:
    """Return each distinct stack with its ranks: first the blamed rank's, then the rarest."""
    blamed_rank = incident["blamed_rank"]
    stacks = {int(rank): stack for rank, stack in incident["stacks"].items()}
    ranks_by_stack = defaultdict[str, list[int]](list)
    for rank in sorted(stacks, key=lambda rank: (rank != blamed_rank, rank)):
        stack_without_pid = re.sub(r"process \d+", "", stacks[rank])
        ranks_by_stack[stack_without_pid].append(rank)
    groups = sorted(
        ranks_by_stack.values(), key=lambda ranks: (blamed_rank not in ranks, len(ranks))
    )
    return [(ranks, stacks[ranks[0]]) for ranks in groups]


def find_most_blamed_node(incidents: Sequence[schemas.Incident]) -> tuple[str, int] | None:
    """Return the node with the most infrastructure failures, and how many it has.

    Return None unless it has several, and at least half of all.
    """
    blamed_nodes = [
        incident["blamed_node_name"]
        for incident in incidents
        if incident["class"] == "infrastructure" and not incident["drill"]
    ]
    counts = Counter(name for name in blamed_nodes if name)
    if not counts:
        return None
    [(node, count)] = counts.most_common(1)
    return (node, count) if count >= max(2, len(blamed_nodes) / 2) else None
