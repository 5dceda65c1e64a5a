"""The values that describe a rank: its phase, times, error, protection and role. PURE.

They are plain JSON values, and part of the wire format.

A rank either trains or serves. A serving rank works for the training ones: it reports no steps,
saves no state, and never ends on its own. The world size, and all rules about steps, snapshots and
success, count only the training ranks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from keepstep.protocol.sanitizing import quote_job_text
from keepstep.system.compat import StrEnum

# A string that KeepStep, the job spec or code defines. All other strings may contain a script's
# output, so secrets are masked in them.
Identifier = Annotated[str, "name"]
ENOUGH_STEPS = 20  # the times of fewer steps say little about a job


class RankPhase(StrEnum):
    """What a rank is doing. Each phase has its own hang timeout."""

    START = "start"
    RESTORE = "restore"
    COMPILE = "compile"
    STEP = "step"
    EVAL = "eval"
    SAVE = "save"
    DONE = "done"
    PAUSED = "paused"  # waits to be moved to other nodes
    SERVE = "serve"  # works for the training ranks


class Source(StrEnum):
    MEMORY = "memory"
    PEER = "peer"
    STORAGE = "storage"
    NONE = "none"


@dataclass(frozen=True)
class StepTimes:
    """How a rank spent its time, from the end of its generation's first step to the end of its
    newest one.

    Values only grow. The parts are seconds within ``seconds`` and do not overlap. The rest is
    computing. None: KeepStep cannot measure it for this script.
    """

    steps: int
    seconds: float
    data_wait: float | None = None
    # The communication that did not overlap with computing, including the wait for slower ranks.
    communication: float | None = None
    checkpoint: float = 0.0  # snapshots and the phase "save"
    between_steps: float = 0.0  # the phase "eval"
    compile: float = 0.0  # the phase "compile"


@dataclass(frozen=True)
class ErrorReport:
    """A Python exception of a rank, as text."""

    type: Identifier  # qualified name
    message: str
    traceback: str  # the last 16 KiB
    place: Identifier  # "file.py:12 in function": the innermost frame of the user's code
    raised_by_keepstep: bool = False  # raised by KeepStep before the user's script started
    is_internal: bool = False  # KeepStep's own code has crashed, and ``place`` is there

    @property
    def summary(self) -> str:
        first_line = next(iter(self.message.strip().splitlines()), "")
        quoted = quote_job_text(f"{self.type}: {first_line[:300]}".removesuffix(": "))
        return f"{quoted} ({self.place})"


@dataclass(frozen=True)
class MeasuredSaves:
    """What a rank has measured about its saves."""

    snapshot_every: int  # steps
    checkpoint_s: float  # by which one checkpoint delays training
    lost_share: float  # of the training's time, to snapshots and checkpoints


class ProtectionLevel(StrEnum):
    """From where a job goes on after a failure, from worst to best."""

    NONE = "none"
    OWN_CHECKPOINTS = "own_checkpoints"
    SNAPSHOTS = "snapshots"

    @property
    def order(self) -> int:
        return list(ProtectionLevel).index(self)

    def is_below(self, other: str) -> bool:
        return self.order < ProtectionLevel(other).order


@dataclass(frozen=True)
class ProtectionReport:
    """A training's protection level, with its reason and remedy."""

    level: ProtectionLevel
    reason: str  # a sentence without its period
    remedy: str = ""  # the one change that would raise the level, in the imperative

    @property
    def text(self) -> str:
        return ". ".join(filter(None, (self.reason, self.remedy)))

    def describe_refusal(self, demanded: str) -> str:
        return (
            f"restart.min_protection is {demanded}, but the job's protection is {self.level}. "
            f"{self.text}. Or lower that setting"
        )


ADD_RESUME = (
    "If the script saves checkpoints, name them in `restart.resume`. "
    "To get snapshots, call `run.restore` and `run.step`"
)
NEVER_RESTORES = ProtectionReport(
    ProtectionLevel.NONE,
    "The script trains without `run.restore`, so KeepStep saves no state",
    ADD_RESUME,
)


@dataclass(frozen=True)
class RankRole:
    serves: bool = False
    holds_state: bool = False  # a serving rank that has the variables


ROLES = {
    "chief": RankRole(),
    "worker": RankRole(serves=True),
    "ps": RankRole(serves=True, holds_state=True),
}


def is_serving_role(role: str | None) -> bool:
    """Return whether a rank with this role serves. Ranks without a role train."""
    return role is not None and ROLES[role].serves
