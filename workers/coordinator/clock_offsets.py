"""PURE: converts times from an agent's clock to the coordinator's.

Clocks of hosts may differ by minutes. Small differences are ignored, so times stay exact on one
host or with synchronized clocks.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace

from workers.contract.agent_messages import AgentStatus
from workers.contract.messages import RankReport

ALIKE_S = 0.25  # smaller offsets count as zero
JUMP_S = 2.0  # if the offset grows by more, the clock was changed; the message was not just late

_TIME_FIELDS = tuple(field.name for field in fields(RankReport) if field.name.endswith("_at"))


@dataclass
class ClockOffset:
    """Estimates by how many seconds a node's clock is behind ours.

    Each status gives a sample: the true offset plus the delay of the message. So the smallest
    sample is the best.
    """

    smallest_s: float | None = None

    def add_sample(self, status: AgentStatus, now: float) -> None:
        """Take a sample from a status that has arrived at ``now``."""
        if status.at is None:
            return
        offset_s = now - status.at
        # Keep the smallest sample. But if a sample is more than JUMP_S above it, assume that a
        # clock was changed, and start again from that sample.
        if (
            self.smallest_s is None
            or offset_s < self.smallest_s
            or offset_s - self.smallest_s > JUMP_S
        ):
            self.smallest_s = offset_s

    @property
    def seconds(self) -> float:
        """The offset to apply: 0 if it is unknown or negligible."""
        if self.smallest_s is None or abs(self.smallest_s) < ALIKE_S:
            return 0.0
        return self.smallest_s


def shift_to_local_clock(status: AgentStatus, offset: float) -> AgentStatus:
    """Return the status with the times of its ranks moved by ``offset`` seconds."""
    if not offset:
        return status
    return replace(status, ranks=tuple(_shift_times(rank, offset) for rank in status.ranks))


def _shift_times(rank: RankReport, offset: float) -> RankReport:
    times = {name: getattr(rank, name) for name in _TIME_FIELDS}
    return replace(rank, **{name: at + offset for name, at in times.items() if at is not None})
