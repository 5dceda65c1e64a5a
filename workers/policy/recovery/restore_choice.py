"""PURE: chooses the state that the next generation restores, from the nodes' memory, other nodes' memory, or storage.

The newest valid state is used. An older one is used only if the newer ones are damaged, unwanted or out of reach, and an event says so.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.report import Source
from keepstep.reasons import EventReason, Reason
from workers.contract.agent_messages import CheckpointFound, RestoreOrder, Unfit
from workers.contract.messages import Outcome
from workers.policy.diagnosis.incidents import count_lost_steps, lost_text, name_source
from workers.policy.diagnosis.verdict import Verdict
from workers.policy.integrity.replicas import note_uncompared
from workers.policy.integrity.rollback import begin_repeat, drop_abandoned
from workers.policy.integrity.step_replay import is_doubtful_repeat, plan_repeat
from workers.policy.integrity.verification import begin_resume, complete_incidents, judge_resume
from workers.policy.model.actions import Action, ReadCatalog, Regroup, StageCheckpoint
from workers.policy.model.causes import Cause
from workers.policy.model.group import REPEAT_S, Decision, Group, Stage, Turn
from workers.policy.model.group_state import Generation
from workers.policy.model.observation import Observation, all_stopped, holders
from workers.policy.recovery.on_failure import disturbance, fail, stop_ranks
from workers.policy.recovery.state_wait import state_is_ready
from workers.policy.shutdown import STOP_LIMIT_S, close_group, lose_group
from workers.policy.snapshots.inheritance import drop_stale, has_inherited
from workers.policy.snapshots.restore_plan import newest_generation, report_gone, skip_damaged, without_storage

STORAGE_S = 60.0  # wait this long for storage that does not respond or cannot read a checkpoint


def locate(group: Group, seen: Observation, now: float) -> Turn:
    away = disturbance(group, seen, now)
    if away is not None:
        return _cannot_start(group, seen, now, away)
    if not all_stopped(seen):
        return stop_ranks(group, seen, now)
    asked = holders(group, seen) if now - group.since < STOP_LIMIT_S else seen.agents  # don't wait forever for a leaving node
    if any(a.status is None or not a.status.stopped or a.status.lineup not in (None, group.spec.lineup_hash) for a in asked):
        return Decision(group, (Regroup(group.spec.lineup),), "Regrouping", now + REPEAT_S)
    if drops := drop_stale(group, seen):
        return Decision(group, drops, "DroppingStaleSnapshots", now + REPEAT_S)
    newest = without_storage(group, seen)
    knows_storage = not has_inherited(group, seen)
    if knows_storage and newest is not None and newest.step >= (group.checkpoint_step or 0) and not is_doubtful_repeat(group, newest.step):
        return _launch_from(group, seen, now, newest)
    if seen.refused is not None:
        return close_group(group, now, Outcome.FAILED, Reason.STORAGE_REFUSED, seen.refused)
    if (past := seen.run_ended) is not None:
        text = f"attempt {past.attempt} had already ended when its cluster was lost: {past.message}"
        return close_group(group.with_result(ended_at=past.at), now, past.outcome, past.reason, text)
    if seen.catalog is None:
        if now - group.since > STORAGE_S:
            return _storage_away(group, seen, now, f"checkpoints cannot be listed: {seen.catalog_problem or 'storage does not respond'}")
        return Decision(group, (ReadCatalog(group.since),), "ReadingCatalog", now + REPEAT_S)
    return _from_storage(group, seen, now, seen.catalog, newest)


def _from_storage(group: Group, seen: Observation, now: float, catalog: tuple[CheckpointFound, ...], newest: RestoreOrder | None) -> Turn:
    """Restore the newest undamaged checkpoint, unless the state in memory (``newest``) is as new."""
    barred = group.stored.barred
    left = [c for c in drop_abandoned(group, catalog) if c.url not in barred]
    sound = [c for c in left if c.problem is None or c.problem.why is not Unfit.DAMAGED]
    if newest is not None and not any(c.step > newest.step or (c.step == newest.step and is_doubtful_repeat(group, c.step)) for c in sound):
        return _launch_from(group, seen, now, newest)
    for c in left[: left.index(sound[0])] if sound else ():
        group = skip_damaged(group, now, c)
    if sound and sound[0].problem is not None:
        return _unfit(group, seen, now, sound[0], ReadCatalog(group.since))
    if sound:
        return _choose_checkpoint(group, sound[0]).go(Stage.STAGING, now)
    bad = [*group.stored.excluded, *left]
    if bad:
        listed = "; ".join(f"step {c.step}: {c.problem}" for c in bad[:10])
        message = f"no checkpoint can be restored, and starting from zero would lose all steps. {listed}"
        return close_group(group, now, Outcome.FAILED, Reason.NO_VALID_CHECKPOINT, message)
    if group.spec.origin is None and any(map(group.has_abandoned, catalog)):
        return _launch_from(group, seen, now, RestoreOrder(Source.NONE, 0))
    committed = max([group.spec.committed_step, *(c.step for c in group.stored.checkpoints)])
    if committed:
        where = "storage" if group.spec.origin is None or group.stored.checkpoints else f"storage of {group.spec.origin.source}"
        message = f"the checkpoint of step {committed} is missing from {where}. Put it back and retry the job, or submit a new one"
        return close_group(group, now, Outcome.FAILED, Reason.NO_VALID_CHECKPOINT, message)
    if group.progress.best_step and not group.is_rolling_back:
        text = f"there is no snapshot or checkpoint yet, so {group.progress.best_step} steps are repeated"
        group = group.say(now, EventReason.RESTORING, text)
    return _launch_from(group, seen, now, RestoreOrder(Source.NONE, 0))


def _choose_checkpoint(group: Group, found: CheckpointFound) -> Group:
    """Restore ``found``, or its base to verify the resume. A base gets only one try."""
    is_first_try = group.first and group.stored.bypassed is None
    if found.base is None or not is_first_try or found.world_size != group.spec.world_size:
        return replace(group, restore=_order_for(group, found))
    group = group.with_stored(bypassed=found)
    return replace(group, restore=RestoreOrder(Source.STORAGE, found.base.step, found.base.url, newest_step=found.step))


def _order_for(group: Group, found: CheckpointFound) -> RestoreOrder:
    return RestoreOrder(Source.STORAGE, found.step, found.url, None if found.world_size == group.spec.world_size else found.world_size)


def _unfit(group: Group, seen: Observation, now: float, found: CheckpointFound, again: Action) -> Turn:
    """Handle an undamaged checkpoint that cannot be restored now. An older one would lose steps."""
    assert found.problem is not None
    why = f"step {found.step} at {found.url}: {found.problem}"
    if found.problem.why is Unfit.UNSUITED:
        return close_group(group, now, Outcome.FAILED, Reason.UNSUITED_CHECKPOINT, why)
    if found.problem.why is Unfit.NO_ROOM:
        return lose_group(group, now, Reason.NO_ROOM_FOR_CHECKPOINT, why)
    if group.away_since is None:
        remedy = "If it cannot be repaired, delete its folder, and KeepStep uses an older checkpoint"
        text = f"{why}. KeepStep keeps trying for {STORAGE_S:.0f} s. {remedy}"
        group = replace(group, away_since=now).say(now, EventReason.STATE_UNUSABLE, text)
    if now - (group.away_since or now) > STORAGE_S:
        return _storage_away(group, seen, now, why)
    return Decision(group, (again,), "CheckpointUnreadable", now + REPEAT_S)


def _storage_away(group: Group, seen: Observation, now: float, why: str) -> Turn:
    """Use an older state from memory if there is one. Otherwise the attempt is lost."""
    newest = without_storage(group, seen)
    if newest is None:
        return lose_group(group, now, Reason.STORAGE_UNAVAILABLE, why)
    group = group.say(now, Reason.STORAGE_UNAVAILABLE, f"{why}. Training continues from step {newest.step} in the nodes' memory instead")
    return _launch_from(group, seen, now, newest)


def stage(group: Group, seen: Observation, now: float) -> Turn:
    restore = group.restore
    assert restore is not None
    assert restore.url is not None
    url = restore.url
    if (disturbed := _disturbed(group, seen, now)) is not None:
        return disturbed
    answers = {a.index: a.status.staged[url] for a in seen.agents if a.status and url in a.status.staged}
    problem = min((p for p in answers.values() if p is not None), key=lambda p: list(Unfit).index(p.why), default=None)
    is_late = now - group.since > group.spec.timeouts.start_s
    if restore.newest_step is not None:
        if is_late or (problem is not None and len(answers) == len(seen.agents)):  # else a copy in progress would take memory
            text = f"no step is repeated to verify this resume, because step {restore.step} cannot be read: {problem or 'timeout'}"
            return group.say(now, EventReason.RESTORING, text).go(Stage.LOCATING, now)
    elif problem is not None:
        found = CheckpointFound(url, restore.step, problem)
        if problem.why is not Unfit.DAMAGED:
            return _unfit(group, seen, now, found, StageCheckpoint(url))
        return skip_damaged(group, now, found).go(Stage.LOCATING, now)
    if len(answers) == len(seen.agents):
        return _launch_from(group, seen, now, restore)
    if is_late:
        return _storage_away(group, seen, now, f"{url} was not read within timeouts.start_s = {group.spec.timeouts.start_s:.0f} s")
    return Decision(group, (StageCheckpoint(url),), "ReadingCheckpoint", now + REPEAT_S)


def _launch_from(group: Group, seen: Observation, now: float, restore: RestoreOrder) -> Group:
    group = complete_incidents(judge_resume(group, seen, now, is_over=True))
    group, restore = plan_repeat(group, seen, restore, now)
    group = report_gone(group, seen, now, restore)
    group = begin_repeat(group, restore, now)
    group = count_lost_steps(group, restore)
    group = note_uncompared(group, seen, restore)
    recovery = group.recovery
    if (group.generation.move is not None or group.unfetched) and (recovery is None or recovery.incident.cause == Cause.SICK_NODE):
        group = group.say(now, EventReason.RESTORING, _moved_text(group, restore))
    elif recovery is None and restore.source == Source.STORAGE:
        repeat = f", by way of step {restore.step} to verify the resume" if restore.newest_step else ""
        group = group.say(now, EventReason.RESTORING, f"resuming from the checkpoint of step {restore.reached_step}{repeat}")
    elif restore.source in (Source.MEMORY, Source.PEER) and has_inherited(group, seen):
        group = group.say(now, EventReason.RESTORING, f"resuming from step {restore.reached_step}, which the nodes have kept in memory")
    group = replace(
        group.go(Stage.LAUNCHING, now),
        spec=group.spec if group.spec.owns_folder else replace(group.spec, owns_folder=True),  # the listing has claimed it
        generation=Generation(newest_generation(group, seen) + 1),
        restore=replace(restore, separates_replicas=group.replicas.stay_apart),
    )
    group = begin_resume(group, restore)
    return group if restore.pending else state_is_ready(group)


def _moved_text(group: Group, restore: RestoreOrder) -> str:
    if group.progress.best_step is None:
        return "the script starts again, and continues from whatever it saved itself"
    lost = max(0, group.progress.best_step - restore.reached_step)
    return f"training continues after step {restore.reached_step}, from {name_source(restore.source)}; {lost_text(group, lost)}"


def _disturbed(group: Group, seen: Observation, now: float) -> Turn | None:
    """Handle lost agents and leftover ranks while nodes get their state. Return None if there are none."""
    away = disturbance(group, seen, now)
    if away is not None:
        return _cannot_start(group, seen, now, away)
    return None if all_stopped(seen) else group.go(Stage.LOCATING, now)


def _cannot_start(group: Group, seen: Observation, now: float, away: Verdict) -> Decision:
    """Handle an agent that ended before the launch. This counts as a generation, so that budgets apply."""
    group = group.with_generation(number=newest_generation(group, seen) + 1)
    group = replace(group, restore=None)
    return fail(group, now, away)
