"""PURE: explains a script that fails at a restart, before its first step.

If it fails on its newest own checkpoint, it gets one try with the one before. That checkpoint's
fingerprint goes into the failure's signature, so that later attempts avoid it too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.protocol.report import RankPhase
from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.diagnosis.protection import DECLARED
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation, find_script_checkpoint
from workers.policy.recovery.budget import ERRORS

_SIGNATURE_PREFIX = "own_checkpoint "
_AFTER_START = (RankPhase.RESTORE, RankPhase.DONE)
_FAILED = "The script failed at a restart, before its first step"
_OWN_RESUME = "Check that it can load its checkpoint with `restart.resume.args`"
_FIRST_START = "Files of its first start are a likely cause: let it reuse or overwrite them"


def blame_checkpoint(
    verdict: FailureVerdict,
    observation: GroupObservation,
    ranks: Sequence[RankReport],
    group: Group,
) -> FailureVerdict:
    """Blame an error before the first step on the script's checkpoint, if there is an older one."""
    fingerprint = find_script_checkpoint(observation).fingerprint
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


def advise_on_restart_error(group: Group, verdict: FailureVerdict) -> str:
    """Return the likely causes if a script that has trained fails before it trains again."""
    rehearsal = group.protection.rehearsal
    is_rehearsing = rehearsal is not None and rehearsal.verdict is None
    has_trained = (group.progress.reached_step or 0) > group.spec.first_step or is_rehearsing
    if verdict.kind != FailureClass.USER or verdict.cause not in ERRORS or not has_trained:
        return ""
    # An error inside ``run.restore`` has its own remedy.
    if any(rank.step or rank.has_updates or rank.phase in _AFTER_START for rank in group.ranks):
        return ""
    takes_checkpoint = group.spec.restart.resume and group.protection.report == DECLARED
    causes = (_OWN_RESUME, _FIRST_START) if takes_checkpoint else (_FIRST_START,)
    return ". ".join((_FAILED, *causes))


def list_rejected(failures: Sequence[Failure]) -> tuple[str, ...]:
    """Return the fingerprints of the script's checkpoints on which it has failed."""
    return tuple(
        failure.signature.removeprefix(_SIGNATURE_PREFIX)
        for failure in failures
        if failure.signature.startswith(_SIGNATURE_PREFIX)
    )
