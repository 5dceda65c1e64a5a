"""PURE: decides when to request, save, test and remove checkpoints.

``apply_task_results`` applies the results of finished tasks to the group. ``decide_checkpointing``
returns the next actions while ranks train, and ``final_checkpoint`` after they have ended.
``coordinator.checkpoint_tasks`` runs the tasks.

    RequestCheckpoint -> ranks pin the step -> SaveCheckpoint -> TryRestore -> UnpinSnapshots
        -> VerifyCheckpoint -> PruneCheckpoints

One checkpoint is in progress at a time. Snapshots stay pinned until they are stored and tested. Old
checkpoints are removed only after a newer one was read back without errors. A failure costs the
checkpoint, never the training.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from keepstep.reasons import EventReason
from keepstep.snapshot.formats.checkpoint_format import parse_base_name
from workers.contract.agent_messages import AgentStatus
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
    return any(not (isinstance(task, VerifyCheckpoint) and task.drilled) for task in seen.tasks)


def has_tried_saving(group: Group, step: int) -> bool:
    """Return whether this generation has saved ``step``, or has just failed to."""
    key = (group.generation.number, step)
    is_saved = any((c.generation, c.step) == key for c in group.stored.checkpoints)
    return is_saved or key == group.checkpointing.failed


# while ranks train


def decide_checkpointing(
    group: Group, seen: GroupObservation, now: float
) -> tuple[Group, tuple[CoordinatorAction, ...]]:
    """Return the next action for the pinned step or the newest checkpoint.

    If both are done, request another checkpoint.
    """
    statuses = [agent.status for agent in seen.agents if agent.status is not None]
    leaves_soon = group.generation.move is not None and not group.generation.move.save
    if group.stage is not CoordinatorState.TRAINING or leaves_soon or not group.is_stepping:
        return group, ()
    if has_running_task(seen) or len(statuses) < len(group.spec.nodes) or is_only_held(group, seen):
        return group, ()
    step, stale = find_common_pin(statuses, group.spec.world_size)
    if step is not None and (group.replicas.bars(step) or is_nan_in_doubt(group, step)):
        return _note(group, missed=True), _unpin({step})
    trial = _next_trial(group, step)
    if trial is not None:
        return group, (trial,)
    if step is not None and step == group.step_to_keep and not has_tried_saving(group, step):
        return group, (SaveCheckpoint(group.generation.number, step),)
    waits = now < group.checkpointing.retry_at or seen.storage_hangs
    pins = stale if step is None else {step}
    stored_step = group.checkpoint_step or 0
    done = {pin for pin in pins if has_tried_saving(group, pin) or pin <= stored_step}
    if step is not None and waits:
        done.add(step)
    check = plan_read_back(group)
    if check is not None:
        return group, (*_unpin(done), check)
    if done:
        return group, _unpin(done)
    if step is not None:
        return group, (SaveCheckpoint(group.generation.number, step),)
    if stale:
        return _record_missed_step(group, now, min(stale)), _unpin(stale)
    if waits:
        return group, ()
    return _request_if_due(group, statuses, now)


def _request_if_due(
    group: Group, statuses: list[AgentStatus], now: float
) -> tuple[Group, tuple[RequestCheckpoint, ...]]:
    ranks = [rank for status in statuses for rank in status.ranks if not rank.serves]
    is_missed = (
        group.checkpointing.missed
        or has_hold_cost_checkpoint(group)
        or has_restart_cost_checkpoint(group)
    )
    # A rank pins only one step at a time.
    makes_up = is_missed and not any(status.pinned for status in statuses)
    wanted = choose_checkpoint_step(group, ranks, group.checkpointing.asked, now, missed=makes_up)
    if wanted is None:
        return group, ()
    group = _note(group, asked=(group.generation.number, wanted), missed=False)
    return group, (RequestCheckpoint(wanted),)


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
    if newest is None or state.restores or state.tried == newest.url:
        return None
    if (newest.generation, newest.step) != (group.generation.number, pinned):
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
    checkpoints = group.stored.checkpoints
    if not checkpoints or group.has_abandoned(checkpoints[-1]):
        return None
    return checkpoints[-1]


def _unpin(steps: set[int]) -> tuple[UnpinSnapshots, ...]:
    return (UnpinSnapshots(tuple(sorted(steps))),) if steps else ()


# results


GroupWithTasks = tuple[Group, tuple[CheckpointTask, ...]]


def apply_task_results(group: Group, seen: GroupObservation, now: float) -> GroupWithTasks:
    """Apply the results of finished tasks to the group.

    Return also the tasks that follow at once.
    """
    next_tasks: tuple[CheckpointTask, ...] = ()
    for result in seen.results:
        match result:
            case CheckpointSaved():
                group, tasks = _take_saved(group, seen, result, now)
            case RestoreTried():
                group = _take_trial(group, result, now)
                tasks = ()
            case CheckpointVerified():
                group, tasks = _take_read(group, result, now)
            case CheckpointsPruned():
                group = _take_pruned(group, result, now)
                tasks = ()
            case TaskFailed(is_full=True) if count_older(group, now):
                group, tasks = _free_storage(_take_failure(group, result, now), now)
            case TaskFailed():
                group = _take_failure(group, result, now)
                tasks = ()
            case _:
                continue
        next_tasks += tasks
    return group, next_tasks


def _take_saved(
    group: Group, seen: GroupObservation, result: CheckpointSaved, now: float
) -> GroupWithTasks:
    record = result.record
    if parse_base_name(record.url):
        return _note(group, base_generation=record.generation), ()
    may_commit = committing_generation(group) == record.generation
    if result.late and group.result.outcome is None and not may_commit:
        return group, (PruneCheckpoints((record.url,)),)
    group = _note(group, failures=0, retry_at=0.0, missed=False)
    if group.storage_wait is not None and group.stage in COMMITS_IN:
        group = replace(group, storage_wait=None, since=now)
    if any(c.url == record.url for c in group.stored.checkpoints):
        return group, ()
    # Forget a differing step that is saved, before its record drops out.
    group = group.with_verification(differing_step=group.step_to_keep)
    group = group.with_stored(checkpoints=(*group.stored.checkpoints, record)[-KEPT_RECORDS:])
    size = f"{record.bytes / 2**20:.1f} MiB in {record.write_seconds:.2f} s"
    if record.frozen_bytes:
        frozen_mib = record.frozen_bytes / 2**20
        size += f". Of these, {frozen_mib:.1f} MiB are frozen and stored once per job"
    remark = UNCOMPARED if is_uncompared(group, seen, record.step) else ""
    text = f"step {record.step}: {size}{remark}"
    return group.with_event(now, EventReason.CHECKPOINT_COMMITTED, text), ()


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
        if damage is not None:
            group = group.checked(now, url, damage)
        return group.with_event(
            now,
            EventReason.CHECKPOINT_UNVERIFIED,
            f"step {step}: a restart from this checkpoint would fail. {'; '.join(problems)}",
        )
    if all(trial.compared for trial in trials):
        finding = "identical to the snapshot"
    else:
        finding = "checksums match (the snapshot was gone)"
    seconds = max(trial.seconds for trial in trials)
    text = (
        f"step {step}: read back in {seconds:.2f} s, {finding}. "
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
    urls: tuple[str, ...] = ()
    if damage is None:
        urls = plan_pruning(group, url, result.found, result.kept_steps, count_older(group, now))
    tasks = (PruneCheckpoints(urls),) if urls else ()
    return _note(group, read_back=url), tasks


def _free_storage(group: Group, now: float) -> GroupWithTasks:
    """Give up older checkpoints for the next one.

    As always, retention first reads the newest one back.
    """
    newest = _newest_checkpoint(group)
    restored_url = group.restore.url if group.restore else None
    url = newest.url if newest else restored_url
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
    # Forget old records of removed checkpoints, or each save and report would carry them.
    forgotten = {c.url for c in group.stored.checkpoints[:-RECENT_RECORDS]}.intersection(pruned)
    checkpoints = tuple(c for c in group.stored.checkpoints if c.url not in forgotten)
    return group.with_stored(
        pruned=pruned,
        checkpoints=checkpoints,
        checks=tuple(c for c in group.stored.checks if c.url not in forgotten),
    )


def _take_failure(group: Group, failed: TaskFailed, now: float) -> Group:
    """Record a failed task."""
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
        case SaveCheckpoint():
            return _take_failed_save(group, failed.task, failed, now)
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


def _take_failed_save(group: Group, task: SaveCheckpoint, failed: TaskFailed, now: float) -> Group:
    """Record a failed save. Wait before the next one, longer each time."""
    text = f"step {task.step}: {failed.problem}"
    group = _note(group, failed=(task.generation, task.step))
    if not (failed.unwanted or failed.unusable):
        failures = group.checkpointing.failures + 1
        group = _note(group, failures=failures, retry_at=now + checkpoint_backoff_s(failures))
    if task.last and failed.unusable:
        group = _note(group, last_unusable=(*group.checkpointing.last_unusable, task.step))
        text += ". KeepStep saves an older step instead, if all ranks have one"
    elif task.last:
        tries = group.checkpointing.last_tries + 1
        may_retry = failed.agent_died and tries < LAST_TRIES
        group = _note(group, last_tries=tries, last_problem=None if may_retry else text)
    return group.with_event(now, EventReason.CHECKPOINT_FAILED, text)


def _note(group: Group, **changes: Any) -> Group:
    return replace(group, checkpointing=replace(group.checkpointing, **changes))


def _add_event_once(group: Group, now: float, reason: EventReason, text: str) -> Group:
    known = any(
        (event.reason, event.message, event.generation) == (reason, text, group.generation.number)
        for event in group.log.events
    )
    return group if known else group.with_event(now, reason, text)
