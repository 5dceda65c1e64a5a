"""PURE: decides whether a restart goes back a little, to repeat a step on purpose.

The newer snapshots are then forgotten, and their steps count as lost. A sketch is a rank's summary
of the step after a snapshot, its base. Ranks that restore that base compare the repeated step
with it.
"""

from __future__ import annotations

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.verification import SketchHeader
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FailureClass
from workers.policy.integrity.verification import find_exemption, is_resume_proven
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation, list_state_holders
from workers.policy.snapshots.restore_plan import list_states_in_memory

MAX_REPEAT_SECONDS = 10.0  # for several steps. A single step may take any time
SKIPPED = (
    "The script failed after step {step}, and its restart may skip the code that failed, such as "
    "an evaluation or a save. See `keepstep incidents {job}`, and check the results"
)
_SCRIPT_FAILURES = (FailureClass.USER, FailureClass.OUT_OF_MEMORY, FailureClass.DISK_FULL)


def choose_older_step(
    group: Group, observation: GroupObservation, newest: RestoreOrder
) -> RestoreOrder:
    """Return the state to restore: the ``newest`` one in memory, or one from just before it.

    The ranks go back if the resume cannot be verified otherwise, and none has passed yet. They also
    do if the script has failed after the newest step, so that the failed code runs again.
    A planned move never goes back, so that it loses no step.
    """
    if group.recovery is None or group.unfetchable_steps:
        return newest
    if newest.world_size is not None or find_exemption(group, newest):
        return newest
    sketches = _list_sketches(group, observation)
    needs_no_proof = is_resume_proven(group, sketches) or any(
        sketch.base_step == newest.step for sketch in sketches
    )
    if needs_no_proof and not _would_skip_failed_code(group, newest.step):
        return newest
    bases = {sketch.base_step for sketch in sketches if _is_worth_repeating(sketch, newest.step)}
    older_states = (
        state
        for state in list_states_in_memory(group, observation)
        # Don't fetch from other nodes only to go back.
        if state.step in bases and state.source is newest.source
    )
    return next(older_states, newest)


def warn_of_skipped_code(group: Group, restore: RestoreOrder, now: float) -> Group:
    """Warn if the ranks start behind the code in which the script has just failed."""
    if not _would_skip_failed_code(group, restore.step):
        return group
    text = SKIPPED.format(step=restore.step, job=group.spec.job_id)
    return group.with_event(now, EventReason.WORK_SKIPPED, text)


def _would_skip_failed_code(group: Group, step: int) -> bool:
    """Return whether the last generation's script failed in the code that follows ``step``."""
    if group.recovery is None or not group.history.failures:
        return False
    failure = group.history.failures[-1]
    if failure.kind not in _SCRIPT_FAILURES or failure.is_drill:
        return False
    # Other ranks may be ahead of the one that failed.
    blamed = group.report_of(group.recovery.incident.blamed_rank)
    return blamed is not None and 0 < (blamed.step or 0) <= step


def _is_worth_repeating(sketch: SketchHeader, newest_step: int) -> bool:
    """Return whether going back to a sketch's base is cheap, and repeats the sketched step."""
    steps = newest_step - sketch.base_step
    is_cheap = steps == 1 or steps * sketch.step_seconds <= MAX_REPEAT_SECONDS
    return sketch.base_step < sketch.step <= newest_step and is_cheap


def _list_sketches(group: Group, observation: GroupObservation) -> list[SketchHeader]:
    """Return the headers of the nodes' sketches, except those from another number of ranks."""
    headers = (
        header
        for agent in list_state_holders(group, observation)
        if agent.status
        for header in agent.status.sketches
    )
    return [header for header in headers if header.world_size == group.spec.world_size]
