"""PURE: opens an incident at each failure and closes it when a later generation trains.

The server does the same for lost attempts. An outage is a series of incidents with no training
between them. Invariant: each lost step counts in one incident, even if an outage has several.

``group.recovery`` has the incident that the group is recovering from. An incident is ``at_least``
if its figures are lower bounds, as when no agent saw the ranks end.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from keepstep.common.formatting import format_duration, format_quantity, join_sentences
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FirstRestore, FollowUp, Incident, RankReport
from workers.policy.diagnosis.gpu_faults import EXCERPT_CHARS
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import OUTAGE_CAUSES, FailureCause
from workers.policy.model.group import KEPT_INCIDENTS, Group
from workers.policy.model.group_state import RecoveryProgress
from workers.policy.model.observation import GroupObservation

# They guess that a restart gets other state. A step that matches did not use that state.
_STATE_WARNINGS = (EventReason.STATE_NOT_SAVED, EventReason.STATE_CHANGED)
_UNUSED_STATE = "KeepStep has warned about state that the checked step did not use"
_SOURCES = {
    Source.MEMORY: "from memory",
    Source.PEER: "from other nodes' memory",
    Source.STORAGE: "from a checkpoint",
    Source.NONE: "from the script's own checkpoint",
}


def put_incident(group: Group, incident: Incident) -> Group:
    """Add or replace an incident."""
    others = tuple(i for i in group.history.incidents if i.key != incident.key)
    return group.with_history(incidents=(*others, incident)[-KEPT_INCIDENTS:])


def amend_incident(group: Group, **facts: Any) -> Group:
    """Change fields of the incident that the group is recovering from, also in its history."""
    assert group.recovery is not None
    if "blamed_node" in facts:
        facts["blamed_node_name"] = _node_name(group, facts["blamed_node"])
    incident = replace(group.recovery.incident, **facts)
    group = replace(group, recovery=replace(group.recovery, incident=incident))
    return put_incident(group, incident)


def _node_name(group: Group, node_id: str | None) -> str | None:
    return next((place.label for place in group.spec.nodes if place.node_id == node_id), None)


def correct_by_survivors(
    verdict: FailureVerdict, group: Group, observation: GroupObservation
) -> FailureVerdict:
    """Correct the verdict on a lost node by what the remaining agents know of their ranks.

    A coordinator that was away learns of a loss long after the ranks have ended, so their earliest
    failure dates it. If no agent knows any rank, the verdict is marked as unwitnessed.
    """
    statuses = [
        agent.status
        for agent in observation.agents
        if agent.status and agent.missing_since is None and not (agent.died or agent.node_lost)
    ]
    # Only ranks that train count. A rank that ``serves``, such as a parameter server, has no steps.
    ranks = [
        rank
        for status in statuses
        for rank in status.ranks
        if rank.generation == group.generation.number and not rank.serves
    ]
    failure_times = [
        rank.ended_at for rank in ranks if rank.ended_at is not None and rank.exit_code != 0
    ]
    return replace(verdict, at=min([verdict.at, *failure_times]), is_unwitnessed=not ranks)


def new_incident(group: Group, verdict: FailureVerdict, node: str | None, now: float) -> Incident:
    """Return the incident for a verdict. ``node`` is the id of the blamed node, if there is one.

    Its action says that the attempt continues. A caller that ends the attempt changes it.
    """
    at = verdict.at or now
    blamed = group.report_of(verdict.rank)
    role = f", in role {blamed.role}" if blamed and blamed.role else ""
    where = f"{role}, on node {blamed.place.label}" if blamed and not verdict.node else ""
    faults = group.membership.fault_by_index
    sick = {place.node_id for place in group.spec.nodes if place.index in faults}
    is_replaced = verdict.cause == FailureCause.NODE_LOST or node in sick
    return Incident(
        job_id=group.spec.job_id,
        attempt=group.spec.attempt,
        # A failure before the first launch belongs to the attempt's first generation.
        generation=max(group.generation.number, group.spec.first_generation),
        at=at,
        cause=verdict.cause.value,
        kind=verdict.kind,
        evidence=f"{verdict.evidence}{where}",
        hint=verdict.advice,
        action=FollowUp.REPLACE if is_replaced else FollowUp.RESTART,
        blamed_rank=verdict.rank,
        blamed_node=node,
        blamed_node_name=_node_name(group, node),
        exit_code=verdict.exit_code,
        signal=verdict.signal,
        excerpt=verdict.excerpt[-EXCERPT_CHARS:],
        stacks=verdict.stacks,
        drill=verdict.drill,
        last_step=_find_last_step(group),
        # The job's steps leave out those of a later training without snapshots.
        at_least=verdict.is_unwitnessed or group.runs_later_stage,
        phases_ms={"detect": round(max(0.0, now - at) * 1000, 3)},
    )


def open_recovery(group: Group, incident: Incident, now: float) -> Group:
    """Record an incident as the one that the group recovers from.

    If it only shows that the open one's outage goes on, it takes that one's place and start.
    """
    recovery = RecoveryProgress(incident, now)
    if group.recovery is not None and _continues_outage(group, group.recovery.incident, incident):
        first = group.recovery.incident
        incident = replace(
            incident,
            generation=first.generation,
            at=first.at,
            last_step=first.last_step,
            phases_ms=first.phases_ms,
        )
        recovery = RecoveryProgress(incident, group.recovery.decided_at)
    return replace(put_incident(group, incident), recovery=recovery)


def _continues_outage(group: Group, first: Incident, later: Incident) -> bool:
    """Return whether a GPU or its network has stopped the same nodes again before any step."""
    has_stepped = any(
        rank.first_step_at and rank.generation > first.generation for rank in group.ranks
    )
    is_alike = first.cause in OUTAGE_CAUSES and later.cause in OUTAGE_CAUSES
    return is_alike and not has_stepped and not group.membership.has_just_changed


def _find_last_step(group: Group) -> int | None:
    """Return the newest step that the failed generation has reached, or None if it is unknown."""
    generation = group.generation.number
    steps = [rank.step for rank in group.ranks if rank.step and rank.generation == generation]
    if not group.progress.reports_steps:
        return max(steps, default=None) if group.progress.counted_step is not None else None
    # If the coordinator was lost with all agents, no rank has a report. Then use the newest step in
    # the coordinator's saved account of where the job's time went.
    if not steps and group.time_account.generation == generation:
        steps = [group.time_account.step]
    # A generation without a step of its own has come as far as the state that it restored.
    restored_step = group.restore.step if group.restore is not None else 0
    return max([*steps, restored_step])


def with_lost_steps(incident: Incident, step: int | None, source: Source) -> Incident:
    """Return the incident with the step at which training resumed, and the number of lost steps.

    ``step`` is the restored step, or None if it is unknown.
    """
    incident = replace(incident, resumed_step=step, restored_from=source, lost_steps=None)
    if step is None or incident.last_step is None:
        return incident
    # The last reports may be older than the last snapshots.
    last_step = max(incident.last_step, step)
    return replace(incident, last_step=last_step, lost_steps=last_step - step)


def resume_outage(incidents: Sequence[Incident], step: int, source: Source) -> list[Incident]:
    """Apply a restore of ``step`` to the open ``incidents``, and return those that it changes.

    No ranks have trained between them, so the first one gets the whole loss. For the other
    arguments, see ``with_lost_steps``.
    """
    with_step = [each for each in incidents if each.last_step is not None]
    unresumed = [incident for incident in with_step if incident.resumed_step is None]
    # If all have resumed already, the last restore has failed, and this one replaces it.
    affected = unresumed or with_step[-1:]
    # With ``last_step`` 0, the later incidents lose no steps.
    outage = affected[:1] + [replace(later, last_step=0) for later in affected[1:]]
    return [with_lost_steps(incident, step, source) for incident in outage]


def _list_open_incidents(group: Group) -> list[Incident]:
    """Return the incidents that are still open, oldest first."""
    return sorted(
        (incident for incident in group.history.incidents if incident.recovered_at is None),
        key=lambda incident: incident.key,
    )


def _replace_incidents(group: Group, incidents: Iterable[Incident]) -> Group:
    """Put new versions of incidents into the group's history, and into its open recovery."""
    changed_by_key = {incident.key: incident for incident in incidents}
    recovery = group.recovery
    if recovery is not None:
        recovery = replace(
            recovery, incident=changed_by_key.get(recovery.incident.key, recovery.incident)
        )
    incidents = tuple(
        changed_by_key.get(incident.key, incident) for incident in group.history.incidents
    )
    return replace(group, recovery=recovery).with_history(incidents=incidents)


def count_lost_steps(group: Group, restore: RestoreOrder) -> Group:
    """Record from which step the next generation resumes, and how many steps that loses.

    That goes into the open incidents. The server has those of earlier attempts, so it gets the
    attempt's ``first_restore``.
    """
    # The open incidents are read from the history below, so it must have the current one.
    if group.recovery is not None:
        incident = group.recovery.incident
        # After a monitor's fault, the ranks have trained on until they were stopped.
        if incident.cause == FailureCause.HARDWARE and incident.blamed_rank is None:
            last_step = max(incident.last_step or 0, _find_last_step(group) or 0)
            incident = replace(incident, last_step=last_step or incident.last_step)
        group = put_incident(group, incident)
    # ``first_restore`` is where this attempt took over from earlier ones. Until the attempt trains,
    # a newly chosen state replaces it, unless a failure in this attempt has caused the new choice.
    if group.has_never_trained and (group.first_restore is None or group.recovery is None):
        first_restore = FirstRestore(restore.step, restore.source)
        group = replace(group, first_restore=first_restore)
    outage = _list_open_incidents(group)
    return _replace_incidents(group, resume_outage(outage, restore.step, restore.source))


def is_doubt(reason: str, verification: Verification | None) -> bool:
    """Return whether a warning still puts a resume in doubt, given the result of its check."""
    return not (verification and verification.has_passed and reason in _STATE_WARNINGS)


def describe_doubt(reasons: Iterable[str], verification: Verification | None = None) -> str:
    """Return sentences that point to the warnings with these reasons, or "" if there are none."""
    unique = dict.fromkeys(reasons)
    doubts = ", ".join(reason for reason in unique if is_doubt(reason, verification))
    unused = ", ".join(reason for reason in unique if not is_doubt(reason, verification))
    return join_sentences(
        doubts and f"the resume may be wrong: see {doubts}",
        unused and f"{_UNUSED_STATE}: see {unused}",
    )


def describe_resume(step: int | None, source: Source) -> str:
    """Return where training has continued. ``step`` is None if the script saves by itself."""
    if step is None:
        return "restarted"
    if source is Source.NONE and not step:
        return "started over"
    return f"resumed at step {step} {_SOURCES[source]}"


def describe_recovery(
    outage: Sequence[Incident], verification: Verification | None, doubts: Sequence[str] = ()
) -> str:
    """Return how the job has recovered from closed incidents, oldest first, and what that has cost.

    ``doubts`` are the reasons of the warnings that put every resume in doubt.
    """
    last = outage[-1]
    at_least = "at least " if any(each.at_least for each in outage) else ""
    duration = format_duration((last.recovery_seconds or 0.0) + max(0.0, last.at - outage[0].at))
    step = None if last.lost_steps is None else last.resumed_step
    resume = f"{describe_resume(step, last.restored_from)} after {at_least}{duration}"
    if verification is Verification.DIFFERS:
        doubts = (EventReason.RESUME_DIFFERS, *doubts)
    if last.lost_steps is None:
        return join_sentences(resume, describe_doubt(doubts, verification))
    lost_steps = sum(each.lost_steps or 0 for each in outage)
    cost = f"repeated {at_least}{format_quantity(lost_steps, 'step')}"
    if verification and verification.has_passed:
        cost += "; the checked step matched"
    return join_sentences(resume, cost, describe_doubt(doubts, verification))


def close_incident(incident: Incident, at: float) -> Incident:
    """Return the incident, closed at ``at`` (Unix seconds)."""
    return replace(incident, recovered_at=at, recovery_seconds=round(max(0.0, at - incident.at), 6))


def with_phases(recovery: RecoveryProgress, ranks: tuple[RankReport, ...], now: float) -> Incident:
    """Return the recovery's incident, closed and with the milliseconds of each phase.

    The phases add up to the recovery time. That ends with the first new step of the last rank, or
    with the launch if not all ranks have made one. "load" lasts until the script asks for its
    state, and "restore" until it has that state.
    """
    incident = recovery.incident
    stopped_at = recovery.stopped_at or recovery.decided_at
    launched_at = max(rank.started_at or now for rank in ranks)
    spans = [  # name, start, end
        ("detect", incident.at, recovery.decided_at),
        ("stop", recovery.decided_at, stopped_at),
        ("launch", stopped_at, launched_at),
    ]
    recovered_at = launched_at
    # The later phases are known only if every rank has made a new step.
    if all(rank.new_step_at is not None for rank in ranks):
        # A script whose steps are only counted never asks for its state, so it has no restore
        # phase. Its loading ends with its first update.
        load_times = [rank.first_step_at if rank.counted else rank.loaded_at for rank in ranks]
        loaded_at = max(launched_at, *(at or 0.0 for at in load_times))
        restored_at = loaded_at
        if loaded_at > launched_at:
            spans.append(("load", launched_at, loaded_at))
        if not any(rank.counted for rank in ranks):
            restored_at = max(rank.restored_at or loaded_at for rank in ranks)
            spans.append(("restore", loaded_at, restored_at))
        recovered_at = max(rank.new_step_at or now for rank in ranks)
        spans.append(("first_step", restored_at, recovered_at))
    phases_ms = {name: round(max(0.0, end - start) * 1000, 3) for name, start, end in spans}
    return close_incident(replace(incident, phases_ms=phases_ms), recovered_at)


def mark_training(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Mark the generation as training, close the open incidents, and report the recovery."""
    if group.resumes and ranks and ranks[0].loaded_step is not None:
        group = count_lost_steps(group, RestoreOrder(Source.NONE, ranks[0].loaded_step))
    if group.has_never_trained:
        # Ranks may have ended before we noticed that they train.
        started_at = min([now, *(rank.ended_at for rank in ranks if rank.ended_at is not None)])
        group = replace(group, started_at=started_at)
    outage = _list_open_incidents(group)
    group, incident = _close_open_incidents(group, ranks, now)
    if incident is not None:
        earlier = [each for each in outage if each.key != incident.key]
        verification = group.resumes[-1].verification if group.resumes else None
        text = describe_recovery([*earlier, incident], verification, group.event_log.doubts)
        group = group.with_event(now, EventReason.RECOVERED, text)
    # Record what this training shows about resizing:
    # - ``elastic``: the script allows another number of ranks, once all ranks have said so.
    # - ``last_trained_size``: None means that the current nodes have trained.
    # - ``failed_sizes``: back at its full size, the job may again try the sizes that have failed.
    has_full_size = len(group.spec.nodes) == group.spec.resources.nodes
    group = group.with_membership(
        elastic=group.membership.elastic or all(rank.elastic for rank in ranks),
        last_trained_size=None,
        failed_sizes=frozenset() if has_full_size else group.membership.failed_sizes,
    )
    return group.with_generation(has_progressed=True)


def _close_open_incidents(
    group: Group, ranks: tuple[RankReport, ...], now: float
) -> tuple[Group, Incident | None]:
    """Close all open incidents. Return also the newest one, or None if there was no recovery.

    All end at the same time, with the recovery of the newest. Only that one gets the times of
    phases.
    """
    if group.recovery is None:
        return group, None
    newest = with_phases(group.recovery, ranks, now)
    assert newest.recovered_at is not None
    for incident in group.history.incidents:
        if incident.recovered_at is None and incident.key != newest.key:
            group = put_incident(group, close_incident(incident, newest.recovered_at))
    return replace(put_incident(group, newest), recovery=None), newest
