"""PURE: restarts a script that fails on a checkpoint that it may have half-written.

That is a checkpoint that the script writes and loads itself. Its fingerprint goes into the
failure's signature, so that we can count the failures on each one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.observation import GroupObservation

# Begins the signature of a failure, and a fingerprint follows.
_SIGNATURE_PREFIX = "own_checkpoint "
TRIES = 2  # one failure may have any cause


def blame_checkpoint(
    verdict: FailureVerdict,
    observation: GroupObservation,
    ranks: Sequence[RankReport],
    failures: Sequence[Failure],
) -> FailureVerdict:
    """Blame the script's own checkpoint instead of the script, if it may be half-written.

    That applies only if the script failed before its first step. The new verdict is then of the
    class UNKNOWN, not a user error. Otherwise ``verdict`` is returned unchanged. After TRIES such
    failures, ``find_rejected`` makes the next start use the previous checkpoint.
    """
    fingerprint = _find_doubtful_checkpoint(observation)
    if fingerprint is None or verdict.kind != FailureClass.USER:
        return verdict
    # After a step or an optimizer update, the checkpoint has clearly loaded.
    if any(rank.first_step_at or rank.updates for rank in ranks):
        return verdict
    signature = _SIGNATURE_PREFIX + fingerprint
    # This start has already avoided the doubtful checkpoint, and still failed. Blame the script.
    if _count_failures(failures, signature) >= TRIES:
        return verdict
    evidence = f"the script failed on a checkpoint that may be half-written: {verdict.evidence}"
    return replace(verdict, kind=FailureClass.UNKNOWN, evidence=evidence, signature=signature)


def _find_doubtful_checkpoint(observation: GroupObservation) -> str | None:
    """Return the fingerprint of the checkpoint that the ranks load, if it may be half-written."""
    for agent in observation.agents:
        if agent.status and agent.status.doubtful_checkpoint:
            return agent.status.doubtful_checkpoint
    return None


def find_rejected(failures: Sequence[Failure]) -> str | None:
    """Return the fingerprint of the script's own checkpoint that the next start should avoid.

    That is one on which it has failed TRIES times. Returns None if there is none, or if the script
    has had an error of its own since then, which shows that avoiding it has not helped.
    """
    for failure in reversed(failures):
        if failure.kind == FailureClass.USER:
            return None
        if failure.signature.startswith(_SIGNATURE_PREFIX):
            if _count_failures(failures, failure.signature) < TRIES:
                return None
            return failure.signature.removeprefix(_SIGNATURE_PREFIX)
    return None


def _count_failures(failures: Sequence[Failure], signature: str) -> int:
    return sum(1 for failure in failures if failure.signature == signature)
