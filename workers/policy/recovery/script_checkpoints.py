"""PURE: restarts a script that fails on a checkpoint that it may have half-written."""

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
    """Excuse a script's error if it made no progress from a checkpoint that may be half-written."""
    fingerprint = _find_doubtful_checkpoint(seen)
    if fingerprint is None or verdict.kind != FailureClass.USER:
        return verdict
    if any(rank.first_step_at or rank.updates for rank in ranks):
        return verdict
    signature = _REJECTED + fingerprint
    if _count(failures, signature) >= TRIES:  # the checkpoint before it has not helped
        return verdict
    evidence = f"the script failed on a checkpoint that may be half-written: {verdict.evidence}"
    return replace(verdict, kind=FailureClass.UNKNOWN, evidence=evidence, signature=signature)


def _find_doubtful_checkpoint(seen: GroupObservation) -> str | None:
    for agent in seen.agents:
        if agent.status and agent.status.doubtful_checkpoint:
            return agent.status.doubtful_checkpoint
    return None


def find_rejected(failures: Sequence[Failure]) -> str | None:
    """Return the fingerprint of the checkpoint on which the script keeps failing.

    Return None if it has failed on the one before too.
    """
    for failure in reversed(failures):
        if failure.kind == FailureClass.USER:
            return None
        if failure.signature.startswith(_REJECTED):
            if _count(failures, failure.signature) < TRIES:
                return None
            return failure.signature.removeprefix(_REJECTED)
    return None


def _count(failures: Sequence[Failure], signature: str) -> int:
    return sum(1 for failure in failures if failure.signature == signature)
