"""One repair of a node by its own command. PURE values. ``rules.repairs`` has the transitions."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from workers.contract.health import Remedy


class RepairState(StrEnum):
    WAITING = "waiting"  # for the node's jobs to leave, or for its turn
    BLOCKED = "blocked"  # it needs a person, unless the obstacle ends
    EVACUATING = "evacuating"  # the jobs that a reboot would hit save and leave
    RUNNING = "running"  # the command runs, or the machine reboots
    VERIFYING = "verifying"  # the node must pass its check
    SUCCEEDED = "succeeded"
    FAILED = "failed"  # it needs a person


@dataclass(frozen=True)
class Repair:
    """One repair. Times are Unix seconds.

    ``fault``: what it should cure, such as "XID 79". ``problem``: why it needs a person, or once
    did, as a clause. ``started_at`` and ``node_id``: when the command was ordered, and Ray's id of
    the worker that runs it. ``isolated_at``: since when a site check that fails here passes on most
    other nodes.
    """

    remedy: Remedy
    fault: str
    state: RepairState
    entered_at: float
    problem: str = ""
    started_at: float | None = None
    node_id: str = ""
    isolated_at: float | None = None

    @property
    def needs_person(self) -> bool:
        return self.state in (RepairState.BLOCKED, RepairState.FAILED)

    @property
    def closes_machine(self) -> bool:
        """Whether no job may start on a node that a reboot would hit."""
        return self.state in (RepairState.EVACUATING, RepairState.RUNNING)
