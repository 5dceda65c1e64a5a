"""PURE: decides when to request, save, test and remove checkpoints.

``apply_task_results`` applies the results of finished tasks to the group. ``decide_checkpointing``
returns the next actions while ranks train, and ``final_checkpoint`` after they have ended.
``coordinator.checkpoint_tasks`` runs the tasks.

    RequestCheckpoint -> ranks pin the step -> SaveCheckpoint -> TryRestore
    -> Unpin -> ReadBack -> Prune

One checkpoint is in progress at a time. Snapshots stay pinned until they are stored and tested. Old
checkpoints are removed only after a newer one was read back without errors. A failure costs the
checkpoint, never the training.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from keepstep.reasons import EventReason
from keepstep.snapshot.formats.checkpoint_format import parse_base_name
from workers.contract.messages import CheckpointRecord
from workers.policy.checkpoints.retention import count_older, plan_pruning
from workers.policy.checkpoints.schedule import (
    checkpoint_backoff_s,
    choose_checkpoint_step,
    find_common_pin,
    has_restart_cost_checkpoint,
    storage_backoff_s,
)
from workers.policy.integrity.divergence import is_nan_in_doubt
from workers.policy.integrity.replicas import UNCOMPARED, is_uncompared
from workers.policy.integrity.step_replay import has_hold_cost_checkpoint, is_only_held
from workers.policy.model.actions import CoordinatorAction
from workers.policy.model.checkpoint_actions import (
    CheckpointSaved,
    CheckpointsPruned,
    CheckpointTask,
    CheckpointVerified,
    NameDifference,
    PruneCheckpoints,
    RequestCheckpoint,
    RestoreTried,
    SaveCheckpoint,
    TaskFailed,
    TryRestore,
    UnpinSnapshots,
    VerifyCheckpoint,
)
from workers.policy.model.group import KEPT_RECORDS, CoordinatorState, Group
from workers.policy.model.observation import GroupObservation

COMMITS_IN = frozenset(
    {
        CoordinatorState.TRAINING,
        CoordinatorState.FINISHING,
        CoordinatorState.ENDING,
        CoordinatorState.SAVING,
    }
)
RECENT_RECORDS = 20  # stay even if their checkpoints are removed
LAST_TRIES = 3  # for the final checkpoint, because the write itself may be what kills an agent


def committing_generation(group: Group) -> int | None:
    """Return the generation that may commit now.

    After a failure none may, because the next generation may restore an older step.
    """
    return group.generation.number if group.stage in COMMITS_IN else None


def has_running_task(seen: GroupObservation) -> bool:
    """Return whether a task is running that the next one must wait for."""
    return any(not (isinstance(t, VerifyCheckpoint) and t.drilled) for t in seen.tasks)


# while ranks train


def decide_checkpointing(
    group: Group, seen: GroupObservation, now: float
) -> tuple[Group, tuple[CoordinatorAction, ...]]:
    """Return the next action for the pinned step or the newest checkpoint.

    If both are done, request another checkpoint.
    """
    statuses = [a.status for a in seen.agents if a.status is not None]
    leaves_soon = group.generation.move is not None and not group.generation.move.save
    if (
        group.stage is not CoordinatorState.TRAINING
        or leaves_soon
        or not group.is_stepping
        or has_running_task(seen)
        or len(statuses) < len(group.spec.nodes)
    ):
        return group, ()
    if is_only_held(group, seen):
        return group, ()
    step, stale = find_common_pin(statuses, group.spec.world_size)
    if step is not None and (group.replicas.bars(step) or is_nan_in_doubt(group, step)):
        return _note(group, missed=True), _unpin({step})
    trial = _next_trial(group, step)
    if trial is not None:
        return group, (trial,)
    attempted = {(c.generation, c.step) for c in group.stored.checkpoints} | {
        group.checkpointing.failed
    }
    if (
        step is not None
        and step == group.step_to_keep
        and (group.generation.number, step) not in attempted
    ):
        return group, (SaveCheckpoint(group.generation.number, step),)
    waits = now < group.checkpointing.retry_at or seen.storage_hangs
    pins = stale if step is None else {step}
    done = {
        s
        for s in pins
        if (group.generation.number, s) in attempted
        or s <= (group.checkpoint_step or 0)
        or (s == step and waits)
    }
    check = plan_read_back(group)
    if done or check is not None:
        return group, (*_unpin(done), *(() if check is None else (check,)))
    if step is not None:
        return group, (SaveCheckpoint(group.generation.number, step),)
    if stale:
        return _record_missed_step(group, now, min(stale)), _unpin(stale)
    ranks = [r for s in statuses for r in s.ranks if not r.serves]
    is_missed = (
        group.checkpointing.missed
        or has_hold_cost_checkpoint(group)
        or has_restart_cost_checkpoint(group)
    )
    # A rank pins only one step at a time.
    makes_up = is_missed and not any(s.pinned for s in statuses)
    wanted = (
        None
        if waits
        else choose_checkpoint_step(group, ranks, group.checkpointing.asked, now, makes_up)
    )
    if wanted is None:
        return group, ()
    return _note(group, asked=(group.generation.number, wanted), missed=False), (
        RequestCheckpoint(wanted),
    )


def _record_missed_step(group: Group, now: float, step: int) -> Group:
    """Note that only some ranks have pinned ``step``.

    We don't make up for a step that we asked for, or it might never end.
    """
    if group.checkpointing.missed:  # a rank that has dropped its snapshot pins the next one
        return group
    why = (
        "storage is slower than the checkpoint interval, or a rank has dropped or skipped its "
        "snapshot"
    )
    if not group.checkpointing.failures:  # or this guess would hide the real error
        group = _add_event_once(
            group,
            now,
            EventReason.CHECKPOINT_FAILED,
            f"step {step} was not saved: {why}. KeepStep saves a later step",
        )
    return _note(group, missed=group.checkpointing.asked != (group.generation.number, step))


def _next_trial(group: Group, pinned: int | None) -> TryRestore | None:
    """Return a restore test for the first checkpoint, or for the next one after a failed test.

    Its snapshot must still be pinned.
    """
    newest = _newest_checkpoint(group)
    state = group.checkpointing
    if (
        newest is None
        or state.restores
        or state.tried == newest.url
        or (newest.generation, newest.step) != (group.generation.number, pinned)
    ):
        return None
    return TryRestore(newest.url, newest.step)


def plan_read_back(group: Group) -> VerifyCheckpoint | None:
    """Return the task that reads the newest checkpoint back, which allows removing old ones.

    None if its restore test failed.
    """
    newest = _newest_checkpoint(group)
    state = group.checkpointing
    if newest is None or state.restores is False or state.read_back == newest.url:
        return None
    return VerifyCheckpoint(newest.url)


def _newest_checkpoint(group: Group) -> CheckpointRecord | None:
    return next((c for c in group.stored.checkpoints[-1:] if not group.has_abandoned(c)), None)


def _unpin(steps: set[int]) -> tuple[UnpinSnapshots, ...]:
    return (UnpinSnapshots(tuple(sorted(steps))),) if steps else ()


# results


GroupWithTasks = tuple[Group, tuple[CheckpointTask, ...]]


def apply_task_results(group: Group, seen: GroupObservation, now: float) -> GroupWithTasks:
    """Apply the results of finished tasks to the group.

    Return also the tasks that follow at once.
    """
    follow: tuple[CheckpointTask, ...] = ()
    for result in seen.results:
        match result:
            case CheckpointSaved():
                group, more = _take_saved(group, seen, result, now)
            case RestoreTried():
                group = _take_trial(group, result, now)
                more = ()
            case CheckpointVerified():
                group, more = _take_read(group, result, now)
            case CheckpointsPruned():
                group = _take_pruned(group, result, now)
                more = ()
            case TaskFailed(is_full=True) if count_older(group, now):
                group, more = _free_storage(_take_failure(group, result, now), now)
            case TaskFailed():
                group = _take_failure(group, result, now)
                more = ()
            case _:
                continue
        follow += more
    return group, follow


def _take_saved(
    group: Group, seen: GroupObservation, result: CheckpointSaved, now: float
) -> GroupWithTasks:
    record = result.record
    if parse_base_name(record.url):
        return _note(group, base_generation=record.generation), ()
    if (
        result.late
        and group.result.outcome is None
        and committing_generation(group) != record.generation
    ):
        return group, (PruneCheckpoints((record.url,)),)
    group = _note(group, failures=0, retry_at=0.0, missed=False)
    if group.storage_wait is not None and group.stage in COMMITS_IN:
        group = replace(group, storage_wait=None, since=now)
    if any(c.url == record.url for c in group.stored.checkpoints):
        return group, ()
    # Forget a saved one before its record drops out.
    group = group.with_verification(differing_step=group.step_to_keep)
    group = group.with_stored(checkpoints=(*group.stored.checkpoints, record)[-KEPT_RECORDS:])
    size = f"{record.bytes / 2**20:.1f} MiB in {record.write_seconds:.2f} s"
    size += (
        f". Of these, {record.frozen_bytes / 2**20:.1f} MiB are frozen and stored once per job"
        if record.frozen_bytes
        else ""
    )
    remark = UNCOMPARED if is_uncompared(group, seen, record.step) else ""
    return group.with_event(
        now, EventReason.CHECKPOINT_COMMITTED, f"step {record.step}: {size}{remark}"
    ), ()


def _take_trial(group: Group, result: RestoreTried, now: float) -> Group:
    url = result.task.url
    step = result.task.step
    group = _note(group, tried=url)
    trials = [trial for trial in result.trials if trial is not None]
    if len(trials) < len(result.trials):
        return group  # ranks restarted during the test, so the next checkpoint is tested
    problems = [
        f"node {index}: {trial.problem}" for index, trial in enumerate(trials) if trial.problem
    ]
    group = _note(group, restores=not problems)
    if problems:
        damage = next((trial.problem for trial in trials if trial.damaged), None)
        group = group if damage is None else group.checked(now, url, damage)
        return group.with_event(
            now,
            EventReason.CHECKPOINT_UNVERIFIED,
            f"step {step}: a restart from this checkpoint would fail. {'; '.join(problems)}",
        )
    found = (
        "identical to the snapshot"
        if all(trial.compared for trial in trials)
        else "checksums match (the snapshot was gone)"
    )
    seconds = max(trial.seconds for trial in trials)
    text = (
        f"step {step}: read back in {seconds:.2f} s, {found}. "
        "This tests the files, not whether your script saves all that it needs"
    )
    return group.with_event(now, EventReason.RESTORE_TESTED, text)


def _take_read(group: Group, result: CheckpointVerified, now: float) -> GroupWithTasks:
    url = result.task.url
    drilled = result.task.drilled
    damage = result.damage
    group = group.checked(now, url, damage)
    if damage is not None:
        why = ", caused by a drill" if drilled else ""
        text = f"{url} is damaged{why}: {damage} (found in {result.seconds:.3f} s)"
        group = group.with_event(now, EventReason.STATE_UNUSABLE, text)
    elif drilled:
        group = group.with_event(
            now,
            EventReason.CHECKPOINT_UNVERIFIED,
            f"a drill damaged {url}, but reading it back found no error",
        )
    if drilled:
        return group, ()
    urls = (
        plan_pruning(group, url, result.found, result.kept_steps, count_older(group, now))
        if damage is None
        else ()
    )
    return _note(group, read_back=url), (PruneCheckpoints(urls),) if urls else ()


def _free_storage(group: Group, now: float) -> GroupWithTasks:
    """Give up older checkpoints for the next one.

    As always, retention first reads the newest one back.
    """
    newest = _newest_checkpoint(group)
    url = newest.url if newest else group.restore and group.restore.url
    if not url or group.checkpointing.restores is False:
        return group, ()
    group = _note(group, full_at=(*group.checkpointing.full_at[-1:], now))
    return group, (VerifyCheckpoint(url),)


def _take_pruned(group: Group, result: CheckpointsPruned, now: float) -> Group:
    for problem in result.stuck:
        group = _add_event_once(
            group,
            now,
            EventReason.RETENTION_FAILED,
            f"{problem}. KeepStep tries again after each checkpoint",
        )
    pruned = (*group.stored.pruned, *result.urls)[-KEPT_RECORDS:]
    # Or each save and report would carry them.
    forgotten = {c.url for c in group.stored.checkpoints[:-RECENT_RECORDS]}.intersection(pruned)
    checkpoints = tuple(c for c in group.stored.checkpoints if c.url not in forgotten)
    return group.with_stored(
        pruned=pruned,
        checkpoints=checkpoints,
        checks=tuple(c for c in group.stored.checks if c.url not in forgotten),
    )


def _take_failure(group: Group, failed: TaskFailed, now: float) -> Group:
    """Record a failed task. After a failed save, wait before the next one, longer each time."""
    match failed.task:
        case SaveCheckpoint(generation, step, is_base=True):
            text = (
                "the newest state is saved, but its resume will not be verified, "
                f"because step {step} is not: {failed.problem}"
            )
            group = _note(group, base_generation=generation)
            return group if failed.unwanted else group.with_event(now, EventReason.ENDING, text)
        case SaveCheckpoint(step=step, last=True) if (
            failed.storage_away and group.may_wait_to_save and group.stage in COMMITS_IN
        ):
            waited_s = now - group.storage_wait.since if group.storage_wait else 0.0
            return group.waiting_for_storage(
                now,
                f"step {step} is not saved yet: {failed.problem}",
                retry_at=now + storage_backoff_s(waited_s),
            )
        case SaveCheckpoint(generation, step, last):
            text = f"step {step}: {failed.problem}"
            group = _note(group, failed=(generation, step))
            if not (failed.unwanted or failed.unusable):
                failures = group.checkpointing.failures + 1
                group = _note(
                    group, failures=failures, retry_at=now + checkpoint_backoff_s(failures)
                )
            if last and failed.unusable:
                group = _note(group, last_unusable=(*group.checkpointing.last_unusable, step))
                text += ". KeepStep saves an older step instead, if all ranks have one"
            elif last:
                tries = group.checkpointing.last_tries + 1
                group = _note(
                    group,
                    last_tries=tries,
                    last_problem=None if failed.agent_died and tries < LAST_TRIES else text,
                )
            return group.with_event(now, EventReason.CHECKPOINT_FAILED, text)
        case TryRestore(url, step):
            text = f"step {step}: the restore test did not finish: {failed.problem}"
            return _note(group, tried=url).with_event(now, EventReason.CHECKPOINT_UNVERIFIED, text)
        case VerifyCheckpoint(url, drilled=True):
            return group.with_event(
                now,
                EventReason.CHECKPOINT_UNVERIFIED,
                f"a drill damaged {url}, but reading it back failed: {failed.problem}",
            )
        case VerifyCheckpoint(url):
            return _note(group, read_back=url).with_event(
                now,
                EventReason.RETENTION_FAILED,
                f"old checkpoints were not removed: {failed.problem}",
            )
        case NameDifference():
            return group
        case PruneCheckpoints():
            return _add_event_once(
                group,
                now,
                EventReason.RETENTION_FAILED,
                f"old checkpoints were not removed: {failed.problem}",
            )


def _note(group: Group, **changes: Any) -> Group:
    return replace(group, checkpointing=replace(group.checkpointing, **changes))


def _add_event_once(group: Group, now: float, reason: EventReason, text: str) -> Group:
    known = any(
        (e.reason, e.message, e.generation) == (reason, text, group.generation.number)
        for e in group.log.events
    )
    return group if known else group.with_event(now, reason, text)
