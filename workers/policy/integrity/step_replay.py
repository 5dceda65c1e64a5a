"""PURE: resumes from an older snapshot on purpose, and holds the newest until there is a verdict.

A sketch is a rank's summary of the step after a snapshot, its base. To verify a resume, the ranks
restore such a base, repeat the step and compare. Meanwhile the newest step is held in memory:

    agents pin the held step -> verdict
        -> if it differs: the step becomes a checkpoint, which unpins it
        -> otherwise: UnpinSnapshots

Rounds, parity and copies treat the newest step as the restored one, and ranks take no snapshot up
to it. So it survives another failure.

In a restore order, ``step`` is what the ranks restore, ``newest_step`` is set if that is an older
step on purpose, and ``held_step`` is the step to pin. A resume differs if the repeated step does
not match its sketch. ``group.step_to_keep`` is then the held step, until it is saved.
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
    group: Group, observation: GroupObservation, newest: RestoreOrder, now: float
) -> tuple[Group, RestoreOrder]:
    """Decide whether the ranks restore the ``newest`` state or an older one, and which to hold.

    They go back to run failed code again, or to verify the resume. The returned group says why, if
    something prevents the verification.
    """
    # The obstacle says why a resume cannot be verified. Clear that of the previous resume.
    group = group.with_verification(obstacle="")
    # Only snapshots in memory can be held, and only if the number of ranks is unchanged.
    uses_slots = newest.source in (Source.MEMORY, Source.PEER) and newest.world_size is None
    # Only one step can be held. If an earlier resume has differed, its held step stays until it is
    # saved, and this resume cannot go back.
    unsaved_step = group.step_to_keep
    if unsaved_step is not None:
        if uses_slots and _is_still_held(group, observation, unsaved_step, newest.step):
            group = group.with_verification(obstacle=STILL_HELD)
            return group, replace(newest, held_step=unsaved_step)
        group = _report_lost_hold(group, unsaved_step, now)
    group = group.with_verification(differing_step=None)
    # Some jobs are exempt from verification, for example by their settings.
    if not uses_slots or find_exemption(group, newest):
        return group, newest
    sketches = _list_sketches(group, observation)
    older_states = find_older_states(group, observation, newest) if sketches else {}
    usable_sketches = [sketch for sketch in sketches if sketch.base_step in older_states]
    # First reason to go back: code failed after the newest step, and runs again only if that step
    # is repeated.
    base_step = choose_rerun_base(group, newest.step, usable_sketches)
    if base_step is None:  # no failed code must run again, so only the verification matters
        # If the step after the newest has a sketch, the ranks need not go back to compare.
        if any(sketch.base_step == newest.step for sketch in sketches):
            return group, replace(newest, held_step=newest.step)
        # One resume that has passed is enough.
        if is_resume_proven(group, sketches):
            return group, newest
        # The last restart went back from this same step and did not get past it. Don't try again.
        if group.restore is not None and group.restore.newest_step == newest.step:
            return group.with_verification(obstacle=INTERRUPTED), newest
        base_step = choose_repeat_base(group, newest.step, usable_sketches)
        if base_step is None:
            return group.with_verification(obstacle=NO_BASE), newest
    return group, replace(older_states[base_step], newest_step=newest.step, held_step=newest.step)


def _report_lost_hold(group: Group, step: int, now: float) -> Group:
    """Tell the user that the held ``step`` is gone unsaved, and stop keeping it for retention."""
    text = (
        f"step {step}, the state from before the resume that differed, "
        "left the nodes' memory before it could be saved"
    )
    group = group.with_event(now, EventReason.CHECKPOINT_FAILED, text)
    if group.inventory.kept_step == step:
        group = group.with_stored(kept_step=None)
    return group


def _is_still_held(
    group: Group, observation: GroupObservation, step: int, newest_step: int
) -> bool:
    return step == newest_step or (step < newest_step and is_in_all_slots(group, observation, step))


def _list_sketches(group: Group, observation: GroupObservation) -> list[SketchHeader]:
    """Return the headers of the nodes' sketches, except those from another number of ranks."""
    headers = (
        header
        for agent in list_state_holders(group, observation)
        if agent.status
        for header in agent.status.sketches
    )
    return [header for header in headers if header.world_size == group.spec.world_size]


def find_wrong_ending(group: Group) -> str:
    """Return why ranks that went back to repeat steps have exited without the newest state.

    Call it once all have exited with code 0. The text is empty if the ending is fine.
    """
    newest_step = group.restore.newest_step if group.restore else None
    # A rank that has "stepped down" trains without reporting steps, so its last step is unknown.
    if newest_step is None or any(rank.has_stepped_down for rank in group.ranks):
        return ""
    last_step = max(rank.step or 0 for rank in group.ranks)
    if last_step < newest_step:
        return f"the script ended before step {newest_step}"
    resumes = group.verification.resumes
    if resumes and resumes[-1].verification is Verification.DIFFERS and last_step == newest_step:
        return f"the script ended with another result of step {newest_step}"
    return ""


def warn_if_interrupted(before: Group, group: Group, now: float) -> Group:
    """Warn if ranks are stopped while they repeat steps, because their files may now be stale.

    ``before`` and ``group`` are the states before and after a decision.

    A repeated step may overwrite a file, such as a best model, that a later step had written.
    """
    restore = before.restore
    if restore is None or restore.newest_step is None or before.generation.has_progressed:
        return group
    stops_ranks = before.stage in _RANKS_RUN and group.stage not in _RANKS_RUN
    if not stops_ranks:
        return group
    # A rank that has "stepped down" trains without reporting steps, so it cannot be judged here.
    restored_ranks = [
        rank
        for rank in group.ranks
        if rank.generation == before.generation.number
        and rank.restored_at
        and not rank.has_stepped_down
    ]
    # Leave out a rank that has succeeded without a step: it has skipped its loop.
    steps = [rank.step or 0 for rank in restored_ranks if rank.first_step_at or rank.exit_code != 0]
    if all(step >= restore.newest_step for step in steps):
        return group
    if group.stage is CoordinatorState.STOPPING and is_crash_untested(group, restore.newest_step):
        # The coming restart repeats these steps to see whether the crash returns, and so writes the
        # files again. If that restart skips the steps after all, it must warn. So revoke its
        # permission to skip them silently.
        return revoke_skip(group, restore.newest_step)
    return group.with_event(
        now,
        EventReason.WORK_SKIPPED,
        STALE_FILES.format(base=restore.step, newest=restore.newest_step),
    )


def is_doubtful_repeat(group: Group, step: int) -> bool:
    """Return whether the snapshots of ``step`` come from a repeat that has not passed its check.

    An attempt may verify its resume by starting from the base of the newest checkpoint, and
    repeating the steps up to it. That checkpoint is ``bypassed``, and has the original state of its
    step.
    """
    return (
        group.inventory.bypassed is not None
        and group.inventory.bypassed.step == step
        and last_clear_verdict(group) in (None, Verification.DIFFERS)
    )


def has_hold_skipped_checkpoint(group: Group) -> bool:
    """Return whether holding a step has made the ranks miss the next periodic checkpoint.

    A checkpoint needs a pinned snapshot, but a rank pins only one step at a time. Returns False
    once that or a later checkpoint was requested, has failed or is saved.
    """
    restore = group.restore
    every_steps = group.spec.checkpoint.every_steps
    if restore is None or restore.held_step is None or not isinstance(every_steps, int):
        return False
    due_step = (restore.reached_step // every_steps + 1) * every_steps
    saved = [(checkpoint.generation, checkpoint.step) for checkpoint in group.inventory.checkpoints]
    # All of these are pairs of (generation, step).
    last_tried = max(group.checkpointing.asked, group.checkpointing.failed, *saved)
    if last_tried >= (group.generation.number, due_step):
        return False
    # A pin may appear one step late, so the checkpoint is missed only once all ranks are past that.
    return all((rank.step or 0) > due_step + 1 for rank in group.ranks)


def is_pinned_only_to_verify(group: Group, observation: GroupObservation) -> bool:
    """Return whether a rank has pinned the held step, and that is not meant for a checkpoint."""
    held_step = group.restore.held_step if group.restore else None
    step_to_save = group.verification.differing_step
    # The held step is meant for a checkpoint if the resume has differed. ``differing_step`` stays
    # set after the save, which keeps the pin for the restore test. While the group ends, no test
    # follows, so use ``step_to_keep``, which is cleared by the save.
    if group.stage is CoordinatorState.ENDING:
        step_to_save = group.step_to_keep
    if held_step is None or held_step == step_to_save:
        return False
    return any(
        held_step in agent.status.pinned.values() for agent in observation.agents if agent.status
    )


def release_held(group: Group, observation: GroupObservation) -> tuple[UnpinSnapshots, ...]:
    """Let the ranks overwrite the held step once the resume has a verdict that does not need it."""
    if group.verification.is_pending or not is_pinned_only_to_verify(group, observation):
        return ()
    assert group.restore is not None
    assert group.restore.held_step is not None
    return (UnpinSnapshots((group.restore.held_step,)),)
