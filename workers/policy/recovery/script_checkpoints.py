"""PURE: gives a script another start if it fails on one of its own checkpoints that may be
half-written.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.observation import GroupObservation

_REJECTED = "own_checkpoint "  # begins the signature of a failure, and a fingerprint follows
TRIES = 2  # one failure may have any cause


def blame_checkpoint(
    verdict: FailureVerdict,
    seen: GroupObservation,
    ranks: Sequence[RankReport],
    failures: Sequence[Failure],
) -> FailureVerdict:
    """Excuse an error of a script that has made no progress from a checkpoint that may be
    half-written.
    """
    doubtful = next(
        (
            a.status.doubtful_checkpoint
            for a in seen.agents
            if a.status and a.status.doubtful_checkpoint
        ),
        None,
    )
    if (
        doubtful is None
        or verdict.kind != FailureClass.USER
        or any(rank.first_step_at or rank.updates for rank in ranks)
    ):
        return verdict
    if _count(failures, _REJECTED + doubtful) >= TRIES:  # the one before has not helped
        return verdict
    evidence = f"the script failed on a checkpoint that may be half-written: {verdict.evidence}"
    return replace(
        verdict, kind=FailureClass.UNKNOWN, evidence=evidence, signature=_REJECTED + doubtful
    )


def find_rejected(failures: Sequence[Failure]) -> str | None:
    """Return the fingerprint of the checkpoint on which the script keeps failing, unless it has
    failed on the one before too.
    """
    for failure in reversed(failures):
        if failure.kind == FailureClass.USER:
            return None
        if failure.signature.startswith(_REJECTED):
            return (
                failure.signature.removeprefix(_REJECTED)
                if _count(failures, failure.signature) >= TRIES
                else None
            )
    return None


def _count(failures: Sequence[Failure], signature: str) -> int:
    return sum(failure.signature == signature for failure in failures)
