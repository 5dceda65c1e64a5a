"""PURE: gives a script another start if it fails on one of its own checkpoints that may be half-written."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.group import Observation
from workers.policy.verdict import Verdict

_REJECTED = "own_checkpoint "  # begins the signature of a failure, and a fingerprint follows


def blame_checkpoint(verdict: Verdict, seen: Observation, ranks: Sequence[RankReport]) -> Verdict:
    """Excuse an error of a script that has made no progress from a checkpoint that may be half-written."""
    doubtful = next((a.status.doubtful_checkpoint for a in seen.agents if a.status and a.status.doubtful_checkpoint), None)
    if doubtful is None or verdict.kind != FailureClass.USER or any(rank.first_step_at for rank in ranks):
        return verdict
    evidence = f"the script failed on a checkpoint that may be half-written: {verdict.evidence}"
    return replace(verdict, kind=FailureClass.UNKNOWN, evidence=evidence, signature=_REJECTED + doubtful)


def find_rejected(failures: Sequence[Failure]) -> str | None:
    """Return the fingerprint of the last checkpoint that ``blame_checkpoint`` has blamed."""
    return next((one.signature.removeprefix(_REJECTED) for one in reversed(failures) if one.signature.startswith(_REJECTED)), None)
