"""PURE: a script that fails on its newest own checkpoint gets one try with the one before.

The checkpoint's fingerprint goes into the failure's signature, so that later attempts avoid it too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation

_SIGNATURE_PREFIX = "own_checkpoint "


def blame_checkpoint(
    verdict: FailureVerdict,
    observation: GroupObservation,
    ranks: Sequence[RankReport],
    group: Group,
) -> FailureVerdict:
    """Blame an error before the first step on the script's checkpoint, if there is an older one."""
    statuses = [agent.status for agent in observation.agents if agent.status]
    fingerprint = next(filter(None, (status.script_checkpoint for status in statuses)), None)
    if fingerprint is None or verdict.kind != FailureClass.USER:
        return verdict
    if any(rank.first_step_at or rank.has_updates for rank in ranks):
        return verdict
    # Never twice in a row: a script whose steps we cannot see may save before each of its errors.
    previous = group.generation.number - 1
    follows_failure = any(incident.generation == previous for incident in group.history.incidents)
    if follows_failure and list_rejected(group.history.failures[-1:]):
        return verdict
    return replace(
        verdict,
        kind=FailureClass.UNKNOWN,
        evidence=f"the script failed on a checkpoint that may be half-written: {verdict.evidence}",
        signature=_SIGNATURE_PREFIX + fingerprint,
    )


def list_rejected(failures: Sequence[Failure]) -> tuple[str, ...]:
    """Return the fingerprints of the script's checkpoints on which it has failed."""
    return tuple(
        failure.signature.removeprefix(_SIGNATURE_PREFIX)
        for failure in failures
        if failure.signature.startswith(_SIGNATURE_PREFIX)
    )
