"""PURE: decides when to request, save, verify and remove checkpoints.

    RequestCheckpoint -> ranks pin the step -> SaveCheckpoint -> UnpinSnapshots
        -> VerifyCheckpoint -> PruneCheckpoints

``decide_checkpointing`` returns the next actions while ranks train, and ``final_checkpoint`` after
they have ended. ``apply_task_results`` takes the results of the coordinator's tasks.

One checkpoint is in progress at a time. Its snapshots stay pinned until they are stored, so that
their ranks don't overwrite them. A failure costs the checkpoint, never the training.

``keep_last`` checkpoints stay. They are the newest ones, except that the last good one before an
alarm, such as NaN or a resume that differs, takes the place of another. Nothing is removed before a
newer checkpoint was read back without errors, and nothing that is in use.
"""

from collections.abc import Sequence
from itertools import dropwhile

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionLevel
from workers.contract.agent_messages import AgentStatus, CatalogEntry
from workers.contract.messages import CheckpointRecord
from workers.policy.checkpoint_schedule import (
    checkpoint_backoff_s,
    choose_checkpoint_step,
    find_common_pin,
    has_restart_skipped_checkpoint,
    storage_backoff_s,
)
from workers.policy.integrity.divergence import is_nan_in_doubt
from workers.policy.model.actions import (
    CheckpointSaved,
    CheckpointsPruned,
    CheckpointTask,
    CheckpointVerified,
    CoordinatorAction,
    NameDifference,
    PruneCheckpoints,
    RequestCheckpoint,
    SaveCheckpoint,
    TaskFailed,
    UnpinSnapshots,
    VerifyCheckpoint,
)
from workers.policy.model.group import KEPT_RECORDS, Group
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Pausing, Restoring, Saving, Stopping, Terminating, Training

RECENT_RECORDS = 20  # stay even if their checkpoints are removed
LAST_TRIES = 3  # for the final checkpoint, because the write itself may be what kills an agent
LAST_RETRY_S = 900.0  # an error that lasts longer, and does not come from storage, will not pass


def committing_generation(group: Group) -> int | None:
    """Return the generation that may commit now.

    After a failure none may, because the next generation may restore an older step.
    """
    match group.state:
        case Stopping(ending=None):
            may_commit = group.membership.should_vacate
        case Stopping(ending=ending) | Saving(ending=ending):
            may_commit = ending is None or ending.save
        case state:
            may_commit = isinstance(state, Training | Pausing | Terminating)
    return group.generation.number if may_commit else None


def has_running_task(observation: GroupObservation) -> bool:
    """Return whether a checkpoint task is running that the next one must wait for.

    That is any task but the read-back of a checkpoint that a drill has damaged.
    """
    return any(
        not (isinstance(task, VerifyCheckpoint) and task.drilled) for task in observation.tasks
    )


def has_tried_saving(group: Group, step: int) -> bool:
    """Return whether this generation has saved ``step``, or has just failed to."""
    generation_and_step = (group.generation.number, step)
    is_saved = any(
        (record.generation, record.step) == generation_and_step
        for record in group.inventory.checkpoints
    )
    return is_saved or generation_and_step == group.checkpointing.failed


# while ranks train


def decide_checkpointing(
    group: Group, observation: GroupObservation, now: float
) -> tuple[Group, tuple[CoordinatorAction, ...]]:
    """Return the next checkpoint actions while ranks train.

    The first of these that applies is chosen: unpin a step that must not be saved, read the newest
    checkpoint back, unpin what is no longer needed, save the pinned step, or request a new
    checkpoint if one is due.
    """
    statuses = observation.statuses
    # While ranks pause, checkpoints go on only if the pause asks for one.
    state = group.state
    takes_checkpoints = isinstance(state, Training) or (isinstance(state, Pausing) and state.save)
    if not takes_checkpoints or not group.is_stepping:
        return group, ()
    all_nodes_reported = len(statuses) >= len(group.spec.nodes)
    if has_running_task(observation) or not all_nodes_reported:
        return group, ()
    # ``step`` is pinned on all ranks, or None. Stale pins are on some ranks only, and can no longer
    # become a checkpoint.
    step, stale_pins = find_common_pin(statuses, group.spec.world_size)
    # Skip a step whose replicas may differ between ranks, or whose weights may be NaN. Setting
    # ``missed`` makes the group request a later step instead.
    if step is not None and (group.mixes_replicas or is_nan_in_doubt(group, step)):
        return group.with_checkpointing(missed=True), _plan_unpin({step})
    # After a failed save, or while storage hangs, release pinned steps instead of saving them.
    must_back_off = now < group.checkpointing.retry_at or observation.storage_hangs
    pins = stale_pins if step is None else {step}
    stored_step = group.checkpoint_step or 0
    needless_pins = {pin for pin in pins if has_tried_saving(group, pin) or pin <= stored_step}
    if step is not None and must_back_off:
        needless_pins.add(step)
    read_back = plan_read_back(group)
    if read_back is not None:
        return group, (*_plan_unpin(needless_pins), read_back)
    if needless_pins:
        return group, _plan_unpin(needless_pins)
    if step is not None:
        return group, (SaveCheckpoint(group.generation.number, step),)
    if stale_pins:
        return _record_missed_step(group, now, min(stale_pins)), _plan_unpin(stale_pins)
    if must_back_off:
        return group, ()
    return _request_if_due(group, statuses, now)


def want_checkpoint(group: Group) -> Group:
    """Note that a user wants the present state saved. Raises ValueError if the job cannot."""
    report = group.protection.report
    if report is not None and report.level is not ProtectionLevel.SNAPSHOTS:
        raise ValueError(f"KeepStep cannot save this job's state: {report.text}")
    if not group.is_stepping:
        raise ValueError("the job has not finished a step since it started; try again when it has")
    return group.with_checkpointing(wanted_step=max(rank.step or 0 for rank in group.ranks))


def _request_if_due(
    group: Group, statuses: list[AgentStatus], now: float
) -> tuple[Group, tuple[RequestCheckpoint, ...]]:
    """Ask the ranks to pin a step if a checkpoint is due by time, was missed, or is wanted.

    ``checkpointing.asked`` is the (generation, step) of the last request.
    """
    # Only the ranks that train count, and not those with a serving role.
    ranks = [rank for status in statuses for rank in status.ranks if not rank.serves]
    # A periodic checkpoint is also missed if a restart came before it was saved.
    is_missed = group.checkpointing.missed or has_restart_skipped_checkpoint(group)
    # After a restart from an earlier step, a wanted checkpoint is due only at its step.
    reached_step = max((rank.step or 0 for rank in ranks), default=0)
    is_wanted = group.stored_step < group.checkpointing.wanted_step <= reached_step
    # A rank pins only one step at a time, so a missed checkpoint is made up for only while nothing
    # is pinned.
    can_make_up = (is_missed or is_wanted) and not any(status.pinned for status in statuses)
    step = choose_checkpoint_step(group, ranks, group.checkpointing.asked, now, missed=can_make_up)
    if step is None:
        return group, ()
    group = group.with_checkpointing(asked=(group.generation.number, step), missed=False)
    return group, (RequestCheckpoint(step),)


def _record_missed_step(group: Group, now: float, step: int) -> Group:
    """Record that ``step`` cannot be saved, because only some ranks have pinned it.

    Setting ``missed`` makes the group request a later step instead. ``missed`` stays False if the
    group had requested ``step`` itself, or each failed request would cause another.
    """
    # Report a miss only once. A rank that has dropped its snapshot pins its next one instead, and
    # that pin leads here again, because no other rank shares it.
    if group.checkpointing.missed:
        return group
    why = (
        "storage is slower than the checkpoint interval, or a rank has dropped or skipped its "
        "snapshot"
    )
    if not group.checkpointing.failures:  # after a failed save, this guess would hide the error
        group = _warn_once(
            group, now, f"step {step} was not saved: {why}. KeepStep saves a later step"
        )
    was_requested = group.checkpointing.asked == (group.generation.number, step)
    return group.with_checkpointing(missed=not was_requested)


def plan_read_back(group: Group) -> VerifyCheckpoint | None:
    """Return the task that reads the newest checkpoint back, which allows removing old ones.

    Returns None if that was done already.
    """
    newest = _newest_checkpoint(group)
    if newest is None or group.checkpointing.read_back == newest.url:
        return None
    return VerifyCheckpoint(newest.url)


def _newest_checkpoint(group: Group) -> CheckpointRecord | None:
    """Return the last checkpoint that this attempt committed, unless a rollback abandoned it."""
    checkpoints = group.inventory.checkpoints
    if not checkpoints or group.has_abandoned(checkpoints[-1]):
        return None
    return checkpoints[-1]


def _plan_unpin(steps: set[int]) -> tuple[UnpinSnapshots, ...]:
    return (UnpinSnapshots(tuple(sorted(steps))),) if steps else ()


# results


GroupWithTasks = tuple[Group, tuple[CheckpointTask, ...]]


def apply_task_results(group: Group, observation: GroupObservation, now: float) -> GroupWithTasks:
    """Apply the results of finished tasks to the group.

    Return also the tasks that follow at once.
    """
    node_lacks_space = any(status.storage.is_full for status in observation.statuses)
    group = group.with_checkpointing(node_lacks_space=node_lacks_space)
    next_tasks: tuple[CheckpointTask, ...] = ()
    for result in observation.task_results:
        match result:
            case CheckpointSaved():
                group, tasks = _apply_saved(group, result, now)
            case CheckpointVerified():
                group, tasks = _apply_read_back(group, result, now)
            case CheckpointsPruned():
                group = _apply_pruned(group, result, now)
                tasks = ()
            case TaskFailed():
                group = _apply_task_failure(group, result, now)
                tasks = ()
            # DifferenceNamed is not about checkpoints. ``compare_replicas`` handles it.
            case _:
                continue
        next_tasks += tasks
    return group, next_tasks


def _apply_saved(group: Group, result: CheckpointSaved, now: float) -> GroupWithTasks:
    """Record a committed checkpoint. Returns the group and the tasks that follow at once."""
    record = result.record
    may_commit = committing_generation(group) == record.generation
    # ``late``: storage committed the checkpoint after we had timed out. If its generation has
    # since failed and the job goes on, remove it: the next generation may restore an older step.
    if result.late and group.ending is None and not may_commit:
        return group, (PruneCheckpoints((record.url,)),)
    # A success ends the backoff after failed saves.
    group = group.with_checkpointing(failures=0, retry_at=0.0, missed=False, save_lacks_space=False)
    if group.state.storage_wait is not None and may_commit:  # storage works again
        group = group.with_state(storage_wait=None, since=now)
    if any(known.url == record.url for known in group.inventory.checkpoints):
        return group, ()
    group = group.with_inventory(checkpoints=(*group.inventory.checkpoints, record)[-KEPT_RECORDS:])
    return group, ()


def _apply_read_back(group: Group, result: CheckpointVerified, now: float) -> GroupWithTasks:
    """Record the result of reading a checkpoint back. If it is intact, remove old ones.

    If a drill has damaged the checkpoint (``drilled``), the read-back only shows whether we notice
    the damage, and nothing is removed.
    """
    url = result.task.url
    drilled = result.task.drilled
    damage = result.damage
    group = group.with_check_result(now, url, damage)
    if damage is not None:
        why = ", caused by a drill" if drilled else ""
        text = f"{url} is damaged{why}: {damage} (found in {result.seconds:.3f} s)"
        group = group.with_event(now, EventReason.STATE_UNUSABLE, text)
    elif drilled:
        group = group.with_event(
            now,
            EventReason.STATE_UNUSABLE,
            f"a drill damaged {url}, but reading it back found no error",
        )
    if drilled:
        return group, ()
    urls_to_remove: tuple[str, ...] = ()
    if damage is None:
        urls_to_remove = plan_pruning(group, url, result.found)
    tasks = (PruneCheckpoints(urls_to_remove),) if urls_to_remove else ()
    return group.with_checkpointing(read_back=url), tasks


def _apply_pruned(group: Group, result: CheckpointsPruned, now: float) -> Group:
    """Record which checkpoints retention has removed, and warn about those that it could not."""
    for problem in result.stuck:
        group = _warn_once(group, now, f"{problem}. KeepStep tries again after each checkpoint")
    pruned = (*group.inventory.pruned, *result.urls)[-KEPT_RECORDS:]
    # Forget old records of removed checkpoints, or each save and report would carry them.
    forgotten = {c.url for c in group.inventory.checkpoints[:-RECENT_RECORDS]}.intersection(pruned)
    checkpoints = tuple(c for c in group.inventory.checkpoints if c.url not in forgotten)
    return group.with_inventory(
        pruned=pruned,
        checkpoints=checkpoints,
        checks=tuple(c for c in group.inventory.checks if c.url not in forgotten),
    )


def _apply_task_failure(group: Group, failed: TaskFailed, now: float) -> Group:
    """Record a failed task, and tell the user what its failure means.

    A failed read-back is noted by its URL in ``read_back``, so that it is not repeated.
    """
    match failed.task:
        # The final checkpoint cannot be made up for later, so wait for storage and retry.
        case SaveCheckpoint(step=step, last=True) if (
            failed.storage_away
            and group.may_wait_to_save
            and committing_generation(group) is not None
        ):
            wait = group.state.storage_wait
            waited_s = now - wait.since if wait else 0.0
            return group.with_storage_wait(
                now,
                f"step {step} is not saved yet: {failed.problem}",
                retry_at=now + storage_backoff_s(waited_s),
            )
        case SaveCheckpoint():
            return _apply_failed_save(group, failed.task, failed, now)
        case VerifyCheckpoint(url, drilled=True):
            return group.with_event(
                now,
                EventReason.STATE_UNUSABLE,
                f"a drill damaged {url}, but reading it back failed: {failed.problem}",
            )
        case VerifyCheckpoint(url):
            return group.with_checkpointing(read_back=url).with_event(
                now,
                EventReason.CHECKPOINT_FAILED,
                f"old checkpoints were not removed: {failed.problem}",
            )
        # This task only finds the arrays in which replicas differ. No checkpoint depends on it.
        case NameDifference():
            return group
        case PruneCheckpoints():
            return _warn_once(group, now, f"old checkpoints were not removed: {failed.problem}")


def _apply_failed_save(group: Group, task: SaveCheckpoint, failed: TaskFailed, now: float) -> Group:
    """Record a failed save, and decide when and what to try next.

    If storage or a node is to blame, the next save waits, longer after each failure. A final save
    falls back to an older step if a snapshot is unusable, or else may be repeated.
    """
    text = f"step {task.step}: {failed.problem}"
    # ``unwanted``: the generation ended first. ``unusable``: a snapshot was damaged or gone.
    if not failed.unwanted:
        group = group.with_checkpointing(failed=(task.generation, task.step))
    if not (failed.unwanted or failed.unusable):
        failures = group.checkpointing.failures + 1
        group = group.with_checkpointing(
            failures=failures,
            retry_at=now + checkpoint_backoff_s(failures),
            save_lacks_space=failed.storage_full or group.checkpointing.save_lacks_space,
        )
    # Storage may be full, and only a read-back lets old checkpoints go. So repeat a failed one.
    if all(check.url != group.checkpointing.read_back for check in group.inventory.checks):
        group = group.with_checkpointing(read_back=None)
    state = group.state
    if task.last and isinstance(state, Saving):
        if failed.unusable:
            group = group.with_state(unusable_steps=(*state.unusable_steps, task.step))
            text += ". KeepStep saves an older step instead, if all ranks have one"
        elif _may_repeat_final_save(group, state, failed, now):
            pause_s = 0.0 if failed.agent_died else storage_backoff_s(now - state.since)
            group = group.with_state(failed_writes=state.failed_writes + 1)
            group = group.with_checkpointing(retry_at=now + pause_s)
        else:
            group = group.with_state(problem=text)
    return group if failed.unwanted else group.with_event(now, EventReason.CHECKPOINT_FAILED, text)


def _may_repeat_final_save(group: Group, state: Saving, failed: TaskFailed, now: float) -> bool:
    """A job that is canceled does not wait, and one that can keep its nodes trains on instead."""
    has_tries_left = state.failed_writes + 1 < LAST_TRIES
    if failed.agent_died:
        return has_tries_left
    vacate = group.membership.vacate
    is_last_chance = group.may_wait_to_save or (vacate is not None and vacate.urgent)
    has_time_left = now - state.since < LAST_RETRY_S
    return is_last_chance and not failed.fenced and (has_tries_left or has_time_left)


def _warn_once(group: Group, now: float, text: str) -> Group:
    """Add the event CheckpointFailed, unless this generation has the same one already."""
    reason = EventReason.CHECKPOINT_FAILED
    is_recorded = any(
        (event.reason, event.message, event.generation) == (reason, text, group.generation.number)
        for event in group.event_log.events
    )
    return group if is_recorded else group.with_event(now, reason, text)


def plan_pruning(group: Group, newest: str, found: Sequence[CatalogEntry]) -> tuple[str, ...]:
    """Return the URLs to remove, now that the checkpoint at the URL ``newest`` is verified.

    ``found``: all checkpoints in storage, newest first.
    """
    abandoned = [entry.url for entry in found if group.has_abandoned(entry)]
    # The verified checkpoint will go itself, so it cannot justify removing others.
    if newest in abandoned:
        return ()
    entries = [entry for entry in found if not group.has_abandoned(entry)]
    damaged = group.inventory.damaged_urls | {entry.url for entry in entries if entry.is_damaged}
    # Once the ranks train, they no longer need the restored checkpoint.
    is_restoring = not group.generation.has_progressed
    restored_url = group.restore.url if group.restore is not None and is_restoring else None
    valid = [entry for entry in entries if entry.manifest and entry.url not in damaged]
    staged = group.state.checkpoint if isinstance(group.state, Restoring) else None
    in_use = {restored_url, staged.url if staged else None}
    valid_urls = [entry.url for entry in valid]
    if newest not in valid_urls:
        return tuple(abandoned)
    # Checkpoints that are newer than the verified one stay until their own turn.
    ranked = _rank_by_worth(group, valid[valid_urls.index(newest) :])
    kept = {*in_use, *ranked[: group.spec.checkpoint.keep_last]}
    from_newest_on = list(dropwhile(lambda entry: entry.url != newest, entries))
    # This includes damaged ones, and the remains of an interrupted write or removal.
    removable = [entry.url for entry in reversed(from_newest_on) if entry.url not in kept]
    return (*abandoned, *removable)


def _rank_by_worth(group: Group, valid: Sequence[CatalogEntry]) -> list[str]:
    """Return the URLs of the ``valid`` checkpoints, which come newest first, by their worth."""
    finite = [entry for entry in valid if entry.finite and not entry.ruined and not entry.problem]
    # ``good_steps`` has the last good step before each alarm.
    before_alarms = [
        entry
        for step in reversed(group.protection.good_steps)
        for entry in [entry for entry in valid if entry.step <= step][:1]
    ]
    ranked = [
        valid[0],
        *finite[:1],  # for a rollback after NaN that is yet to be noticed
        *before_alarms[:1],
        *valid[:2],  # in case the newest gets damaged
        *before_alarms,
        *valid,
    ]
    return list(dict.fromkeys(entry.url for entry in ranked))
