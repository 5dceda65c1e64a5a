"""How well a job is protected against failures. PURE."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.system.compat import StrEnum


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
