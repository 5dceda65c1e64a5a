"""PURE: resumes from an older snapshot on purpose, and holds the newest until there is a verdict.

    agents pin the held step -> verdict
        -> if it differs: the step becomes a checkpoint, which unpins it
        -> otherwise: UnpinSnapshots

Rounds, parity and copies treat the newest step as the restored one, and ranks take no snapshot up
to it. So it survives another failure.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.report import Source
from keepstep.protocol.verification import SketchHeader, Verification
from keepstep.reasons import EventReason
from workers.contract.agent_messages import RestoreOrder
from workers.policy.integrity.second_try import choose_rerun_base, is_crash_untested, revoke_skip
from workers.policy.integrity.verification import (
    MAX_REPEAT_SECONDS,
    choose_repeat_base,
    find_exemption,
    is_resume_proven,
    last_clear_verdict,
)
from workers.policy.model.checkpoint_actions import UnpinSnapshots
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.observation import GroupObservation, list_state_holders
from workers.policy.snapshots.restore_plan import find_older_states, is_in_all_slots

NO_BASE = (
    "KeepStep goes back only if a snapshot lies right before an update, "
    f"at most one step or {MAX_REPEAT_SECONDS:.0f} s earlier"
)
INTERRUPTED = (
    "The last restart had already tried to repeat a step, so this one took the newest state"
)
STILL_HELD = "The nodes still hold the state from before a resume that differed"
STALE_FILES = (
    "The ranks went back to step {base} to verify a resume, and ended before step {newest}. "
    "The state of step {newest} is not affected. "
    "Check the files that your script writes in these steps, such as a best model: "
    "they may be stale or incomplete"
)
_RANKS_RUN = (CoordinatorState.LAUNCHING, CoordinatorState.TRAINING, CoordinatorState.ENDING)


def plan_repeat(
    group: Group, seen: GroupObservation, newest: RestoreOrder, now: float
) -> tuple[Group, RestoreOrder]:
    """Return what to restore and to hold in memory, given the ``newest`` state."""
    group = group.with_verification(obstacle="")
    uses_slots = newest.source in (Source.MEMORY, Source.PEER) and newest.world_size is None
    unsaved = group.step_to_keep
    if unsaved is not None:
        if uses_slots and _is_still_held(group, seen, unsaved, newest.step):
            return group.with_verification(obstacle=STILL_HELD), replace(newest, held_step=unsaved)
        text = (
            f"step {unsaved}, the state from before the resume that differed, "
            "left the nodes' memory before it could be saved"
        )
        group = group.with_event(now, EventReason.CHECKPOINT_FAILED, text)
        if group.stored.kept_step == unsaved:
            group = group.with_stored(kept_step=None)
    group = group.with_verification(differing_step=None)
    if not uses_slots or find_exemption(group, newest):
        return group, newest
    headers = _list_sketches(group, seen)
    older = find_older_states(group, seen, newest) if headers else {}
    usable = [header for header in headers if header.base_step in older]
    base = choose_rerun_base(group, newest.step, usable)
    if base is not None:
        return group, replace(older[base], newest_step=newest.step, held_step=newest.step)
    if any(header.base_step == newest.step for header in headers):
        return group, replace(newest, held_step=newest.step)
    if is_resume_proven(group, headers):
        return group, newest
    if group.restore is not None and group.restore.newest_step == newest.step:
        return group.with_verification(obstacle=INTERRUPTED), newest
    base = choose_repeat_base(group, newest.step, usable)
    if base is None:
        return group.with_verification(obstacle=NO_BASE), newest
    return group, replace(older[base], newest_step=newest.step, held_step=newest.step)


def _is_still_held(group: Group, seen: GroupObservation, step: int, newest_step: int) -> bool:
    return step == newest_step or (step < newest_step and is_in_all_slots(group, seen, step))


def _list_sketches(group: Group, seen: GroupObservation) -> list[SketchHeader]:
    headers = (
        header
        for agent in list_state_holders(group, seen)
        if agent.status
        for header in agent.status.sketches
    )
    return [header for header in headers if header.world_size == group.spec.world_size]


def find_wrong_ending(group: Group) -> str:
    """Return why ranks that all exited with code 0 have not ended with the newest state.

    Empty if they have.
    """
    newest = group.restore.newest_step if group.restore else None
    if newest is None or any(rank.has_stepped_down for rank in group.ranks):
        return ""
    step = max(rank.step or 0 for rank in group.ranks)
    if step < newest:
        return f"the script ended before step {newest}"
    resumes = group.verification.resumes
    if resumes and resumes[-1].verification is Verification.DIFFERS and step == newest:
        return f"the script ended with another result of step {newest}"
    return ""


def warn_if_interrupted(before: Group, group: Group, now: float) -> Group:
    """Warn if the change from ``before`` to ``group`` ends a generation during its repeat."""
    restore = before.restore
    if restore is None or restore.newest_step is None or before.generation.training:
        return group
    if before.stage not in _RANKS_RUN or group.stage in _RANKS_RUN:
        return group
    restored = [
        rank
        for rank in group.ranks
        if rank.generation == before.generation.number
        and rank.restored_at
        and not rank.has_stepped_down
    ]
    # A rank that has succeeded without a step has skipped its loop.
    steps = [rank.step or 0 for rank in restored if rank.first_step_at or rank.exit_code != 0]
    if all(step >= restore.newest_step for step in steps):
        return group
    if group.stage is CoordinatorState.STOPPING and is_crash_untested(group, restore.newest_step):
        # The next start writes these files again, or warns.
        return revoke_skip(group, restore.newest_step)
    return group.with_event(
        now,
        EventReason.WORK_SKIPPED,
        STALE_FILES.format(base=restore.step, newest=restore.newest_step),
    )


def is_doubtful_repeat(group: Group, step: int) -> bool:
    """Return whether the snapshots of ``step`` come from a repeat that has not passed.

    The bypassed checkpoint has the original.
    """
    return (
        group.stored.bypassed is not None
        and group.stored.bypassed.step == step
        and last_clear_verdict(group) in (None, Verification.DIFFERS)
    )


def has_hold_cost_checkpoint(group: Group) -> bool:
    """Return whether the ranks have passed the first periodic checkpoint after the held step.

    False if that or a later one was tried.
    """
    restore = group.restore
    every = group.spec.checkpoint.every_steps
    state = group.checkpointing
    if restore is None or restore.held_step is None or not isinstance(every, int):
        return False
    due = (restore.reached_step // every + 1) * every
    saved = [(checkpoint.generation, checkpoint.step) for checkpoint in group.stored.checkpoints]
    if max(state.asked, state.failed, *saved) >= (group.generation.number, due):
        return False
    # A pin may be one step late.
    return all((rank.step or 0) > due + 1 for rank in group.ranks)


def is_only_held(group: Group, seen: GroupObservation) -> bool:
    """Return whether a rank has pinned the held step, and that is not meant for a checkpoint."""
    held = group.restore.held_step if group.restore else None
    needed = group.verification.differing_step
    if group.stage is CoordinatorState.ENDING:  # no restore test follows then
        needed = group.step_to_keep
    if held is None or held == needed:
        return False
    return any(held in agent.status.pinned.values() for agent in seen.agents if agent.status)


def release_held(group: Group, seen: GroupObservation) -> tuple[UnpinSnapshots, ...]:
    """Let the ranks overwrite the held step once the resume has a verdict that does not need it."""
    if group.verification.is_pending or not is_only_held(group, seen):
        return ()
    assert group.restore is not None
    assert group.restore.held_step is not None
    return (UnpinSnapshots((group.restore.held_step,)),)
