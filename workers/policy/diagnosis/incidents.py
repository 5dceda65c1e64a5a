"""PURE: opens an incident at each failure and closes it when a later generation trains.

The server does the same for lost attempts. Invariant: each lost step counts in one incident, even
if an outage has several.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from keepstep.reasons import EventReason
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FirstRestore, FollowUp, Incident, LastStep, RankReport
from workers.contract.protection import LaterStage
from workers.policy.diagnosis.counted_steps import resumed_step
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import KEPT_INCIDENTS, CoordinatorState, Group
from workers.policy.model.group_state import RecoveryProgress
from workers.policy.model.observation import GroupObservation


def put_incident(group: Group, incident: Incident) -> Group:
    """Add or replace an incident."""
    others = tuple(i for i in group.history.incidents if i.key != incident.key)
    return group.with_history(incidents=(*others, incident)[-KEPT_INCIDENTS:])


def amend_incident(group: Group, **facts: Any) -> Group:
    """Change the open incident."""
    assert group.recovery is not None
    if "blamed_node" in facts:
        facts["blamed_node_name"] = _node_name(group, facts["blamed_node"])
    incident = replace(group.recovery.incident, **facts)
    group = replace(group, recovery=replace(group.recovery, incident=incident))
    return put_incident(group, incident)


def _node_name(group: Group, node_id: str | None) -> str | None:
    return next((place.label for place in group.spec.nodes if place.node_id == node_id), None)


def with_witnesses(verdict: FailureVerdict, group: Group, seen: GroupObservation) -> FailureVerdict:
    """Add what the remaining agents saw.

    A coordinator that was away learns of a loss long after the ranks have ended.
    """
    statuses = [
        agent.status
        for agent in seen.agents
        if agent.status and agent.missing_since is None and not (agent.died or agent.node_lost)
    ]
    ranks = [
        rank
        for status in statuses
        for rank in status.ranks
        if rank.generation == group.generation.number and not rank.serves
    ]
    ends = [rank.ended_at for rank in ranks if rank.ended_at is not None and rank.exit_code != 0]
    return replace(verdict, at=min([verdict.at, *ends]), is_unwitnessed=not ranks)


def new_incident(group: Group, verdict: FailureVerdict, node: str | None, now: float) -> Incident:
    """Return a new incident. The attempt continues, unless the caller changes the action."""
    at = verdict.at or now
    blamed = group.report_of(verdict.rank)
    role = f", in role {blamed.role}" if blamed and blamed.role else ""
    where = f"{role}, on node {blamed.place.label}" if blamed else ""
    steps = [r.step for r in group.ranks if r.step and r.generation == group.generation.number]
    # The saved account may be a minute old.
    knows_step = group.progress.reports_steps or (group.progress.counted_step and steps)
    # The coordinator was lost with all agents.
    if not steps and group.time_account.generation == group.generation.number:
        steps = [group.time_account.step]
    restored = group.restore.reached_step if group.restore is not None else 0
    return Incident(
        job_id=group.spec.job_id,
        attempt=group.spec.attempt,
        generation=max(group.generation.number, group.spec.first_generation),
        at=at,
        cause=verdict.cause.value,
        kind=verdict.kind,
        evidence=f"{verdict.evidence}{where}",
        hint=verdict.advice,
        action=FollowUp.REPLACE if verdict.cause == FailureCause.NODE_LOST else FollowUp.RESTART,
        blamed_rank=verdict.rank,
        blamed_node=node,
        blamed_node_name=_node_name(group, node),
        exit_code=verdict.exit_code,
        signal=verdict.signal,
        excerpt=verdict.excerpt[-8192:],
        stacks=verdict.stacks,
        drill=verdict.drill,
        last_step=max([*steps, restored]) if knows_step else None,
        at_least=verdict.is_unwitnessed,
        phases_ms={"detect": round(max(0.0, now - at) * 1000, 3)},
    )


def with_lost_steps(
    incident: Incident, step: int | None, source: Source, newest_step: int | None = None
) -> Incident:
    """Return the incident with the number of lost steps.

    ``step``: training continued from it; None if unknown.

    ``newest_step``: the steps up to it are repeated on purpose.
    """
    # The failure that ended its generation has lost these steps.
    if incident.action == FollowUp.RESTART_RANK:
        return incident
    incident = replace(
        incident, resumed_step=step, restored_from=source, lost_steps=None, verification_steps=0
    )
    if step is None or incident.last_step is None:
        return incident
    newest_step = step if newest_step is None else newest_step
    # The last reports may be older than the last snapshots.
    last_step = max(incident.last_step, newest_step)
    return replace(
        incident,
        last_step=last_step,
        lost_steps=last_step - newest_step,
        verification_steps=newest_step - step,
    )


def resume_outage(
    incidents: Sequence[Incident], step: int, source: Source, newest_step: int | None
) -> list[Incident]:
    """Return those of the open ``incidents`` that a restore changes.

    Ranks have not run between them, so the first has the whole loss.
    """
    counted = [i for i in incidents if not i.number and i.last_step is not None]
    # If all have resumed, the last restore has failed.
    waiting = [i for i in counted if i.resumed_step is None] or counted[-1:]
    outage = waiting[:1] + [replace(later, last_step=0) for later in waiting[1:]]
    return [with_lost_steps(incident, step, source, newest_step) for incident in outage]


def correct_outage(
    incidents: Sequence[Incident], last: LastStep | None, not_before: float
) -> list[Incident]:
    """Correct the open incident that ended the ranks which made the ``last`` step.

    Return it with that step and its time. Empty if agents saw these ranks.
    """
    if last is None:
        return []
    candidates = [
        i
        for i in incidents
        if i.attempt == last.attempt and i.generation <= last.generation and not i.number
    ]
    if not candidates:
        return []
    incident = candidates[-1]
    if not incident.at_least or incident.last_step is None or incident.lost_steps is None:
        return []
    # Keys start again if a coordinator loses its state.
    earlier = (i for i in incidents[: incidents.index(incident)] if not i.number)
    # An unseen restart may have kept them.
    counted = sum(i.lost_steps or 0 for i in earlier if i.resumed_step == incident.resumed_step)
    unseen = max(0, last.step - incident.last_step - counted)
    # Not each step has metrics.
    stopped_at = last.at + max(0, incident.last_step - last.step) * last.seconds
    at = stopped_at if not_before <= stopped_at < incident.at else incident.at
    return [
        replace(
            incident,
            at=at,
            last_step=incident.last_step + unseen,
            lost_steps=incident.lost_steps + unseen,
        )
    ]


def _list_open_incidents(group: Group) -> list[Incident]:
    return sorted(
        (i for i in group.history.incidents if i.recovered_at is None and not i.number),
        key=lambda i: i.key,
    )


def _update(group: Group, incidents: Iterable[Incident]) -> Group:
    changed = {i.key: i for i in incidents}
    recovery = group.recovery
    if recovery is not None:
        recovery = replace(recovery, incident=changed.get(recovery.incident.key, recovery.incident))
    incidents = tuple(changed.get(i.key, i) for i in group.history.incidents)
    return replace(group, recovery=recovery).with_history(incidents=incidents)


def count_lost_steps(group: Group, restore: RestoreOrder) -> Group:
    """Record where the next generation resumes.

    That goes into the open incidents, and to the server, which has those of earlier attempts.
    """
    if group.recovery is not None:
        group = put_incident(group, group.recovery.incident)
    if group.progress.counted_step is not None:  # the script reports no steps, and restores nothing
        return group
    if group.first and (group.first_restore is None or group.recovery is None):
        first_restore = FirstRestore(restore.step, restore.source, restore.newest_step)
        group = replace(group, first_restore=first_restore)
    outage = _list_open_incidents(group)
    return _update(group, resume_outage(outage, restore.step, restore.source, restore.newest_step))


def needs_last_step(group: Group) -> bool:
    """Return whether ranks start whose predecessors may have trained unseen."""
    if group.stage is not CoordinatorState.TRAINING or group.generation.training:
        return False
    if group.first and group.spec.attempt > 1:
        return True
    return any(incident.at_least for incident in _list_open_incidents(group))


def remember_last_step(group: Group, last: LastStep | None) -> Group:
    if last is None or group.generation.training:
        return group
    if last.attempt < group.spec.attempt and group.first_restore is not None:
        return replace(group, first_restore=replace(group.first_restore, last=last))
    outage = _list_open_incidents(group)
    return _update(group, correct_outage(outage, last, not_before=group.time_account.opened_at))


def describe_doubt(reasons: Iterable[str]) -> str:
    """Return the words for a resume with warnings of these reasons. Empty if there are none."""
    names = ", ".join(dict.fromkeys(reasons))
    return f"the resume may be wrong: see {names}" if names else ""


def describe_lost_steps(group: Group, steps: int, differs: bool = False) -> str:
    """Return what a restart cost that repeats ``steps``.

    If the job has warnings, it may have lost more than these.
    """
    count = f"{steps} step{'' if steps == 1 else 's'}"
    doubts = (EventReason.RESUME_DIFFERS, *group.log.doubts) if differs else group.log.doubts
    return f"{count} repeated, but {describe_doubt(doubts)}" if doubts else f"{count} lost"


def _describe_cost(group: Group, incident: Incident) -> str:
    """Return the lost steps of a recovery, and what was compared."""
    if incident.lost_steps is None:
        return ""
    resumes = group.verification.resumes
    bound = "at least " * incident.at_least
    verification = resumes[-1].verification if resumes else None
    if verification is Verification.DIFFERS:
        steps = incident.lost_steps + incident.verification_steps
        return f", {bound}{describe_lost_steps(group, steps, differs=True)}"
    if group.log.doubts:
        steps = incident.lost_steps + incident.verification_steps
        text = f", {bound}{describe_lost_steps(group, steps)}"
        on_purpose = ""
    else:
        text = f", {bound}{describe_lost_steps(group, incident.lost_steps)}"
        on_purpose = (
            f", {incident.verification_steps} repeated on purpose"
            if incident.verification_steps
            else ""
        )
    if not resumes or incident.restored_from is Source.NONE:
        return text
    return f"{text}{on_purpose}; verification: {verification or 'none yet'}"


def close_incident(incident: Incident, at: float) -> Incident:
    """Return the incident, closed at ``at`` (Unix seconds)."""
    return replace(incident, recovered_at=at, recovery_seconds=round(max(0.0, at - incident.at), 6))


def with_script_resume(incident: Incident, step: int | None) -> Incident:
    """Complete a closed incident of a script with counted steps.

    ``step``: that of its own checkpoint; None if unknown.
    """
    # If the checkpoint is ahead, the count has missed steps.
    if step is None or incident.last_step is None or step > incident.last_step:
        return replace(incident, resumed_step=step, lost_steps=None, recovery_seconds=None)
    # It has closed at the first repeated step, because catching up takes as long as the job so far.
    if step == 0:
        incident = replace(incident, recovery_seconds=None)
    return with_lost_steps(incident, step, Source.NONE)


def with_later_loss(incident: Incident, later: LaterStage | None) -> Incident:
    """Add the steps that a later stage has lost to a closed incident.

    If they are unknown, so is the sum.
    """
    if later is None or incident.lost_steps is None or incident.generation < later.first_generation:
        return incident
    reached = later.starts.step_before
    step = later.resumed_step
    is_previous = incident.generation == later.previous_generation
    if not is_previous or not reached or step is None or step > reached:
        return replace(incident, lost_steps=None, recovery_seconds=None)
    # It has yet to catch up.
    return replace(incident, lost_steps=incident.lost_steps + reached - step, recovery_seconds=None)


def with_phases(recovery: RecoveryProgress, ranks: tuple[RankReport, ...], now: float) -> Incident:
    """Return the incident, closed and with its phases. They add up to the recovery time."""
    incident = recovery.incident
    stopped = recovery.stopped_at or recovery.decided_at
    launched = max(r.started_at or now for r in ranks)
    marks = [
        ("detect", incident.at, recovery.decided_at),
        ("stop", recovery.decided_at, stopped),
        ("launch", stopped, launched),
    ]
    end = launched
    if all(r.new_step_at is not None for r in ranks):
        load_times = [r.first_step_at if r.counted else r.loaded_at for r in ranks]
        loaded = max(launched, *(at or 0.0 for at in load_times))
        restored = loaded
        if loaded > launched:
            marks.append(("load", launched, loaded))
        if not any(r.counted for r in ranks):
            restored = max(r.restored_at or loaded for r in ranks)
            marks.append(("restore", loaded, restored))
        end = max(r.new_step_at or now for r in ranks)
        marks.append(("first_step", restored, end))
    phases = {name: round(max(0.0, to - since) * 1000, 3) for name, since, to in marks}
    return close_incident(replace(incident, phases_ms=phases), end)


def mark_training(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Mark the generation as training, and close open incidents."""
    if group.first:
        # Ranks may have ended before we noticed.
        started = min([now, *(r.ended_at for r in ranks if r.ended_at is not None)])
        group = replace(group, started_at=started)
    outage = _list_open_incidents(group)
    group, incident = _close_all(group, ranks, now)
    if incident is not None:
        incident = _with_earlier(incident, [i for i in outage if i.key != incident.key])
        message = (
            f"{incident.cause}: "
            f"{_describe_recovery(group, incident)}{_describe_cost(group, incident)}"
        )
        step = group.replicas.uncompared_after
        if step is not None:
            message += (
                f"; a flipped bit after step {step} may go unnoticed, "
                "because the replicas were not compared in full"
            )
        group = group.with_event(now, EventReason.RECOVERED, message, incident.blamed_rank)
    full = len(group.spec.nodes) == group.spec.resources.nodes  # then all sizes get another chance
    elastic = group.membership.elastic or all(r.elastic for r in ranks)
    group = group.with_membership(
        elastic=elastic,
        last_trained_size=None,
        failed_sizes=frozenset() if full else group.membership.failed_sizes,
    )
    return group.with_generation(training=True)


def _with_earlier(incident: Incident, earlier: Sequence[Incident]) -> Incident:
    """Return a closed incident with the figures of its whole outage."""
    if not earlier or incident.lost_steps is None or incident.recovery_seconds is None:
        return incident
    return replace(
        incident,
        lost_steps=incident.lost_steps + sum(i.lost_steps or 0 for i in earlier),
        recovery_seconds=incident.recovery_seconds + max(0.0, incident.at - earlier[0].at),
        at_least=incident.at_least or any(i.at_least for i in earlier),
    )


def name_source(source: Source) -> str:
    return "the start" if source is Source.NONE else source


def _describe_recovery(group: Group, incident: Incident) -> str:
    is_counted = group.progress.counted_step is not None
    if is_counted and incident.resumed_step == 0:
        return "the script has started over"
    if group.later_stage and incident.lost_steps is not None:
        return "the training without snapshots runs again"
    if incident.recovery_seconds is None:
        return "the script runs again, but KeepStep cannot tell which steps it repeats"
    if "first_step" in incident.phases_ms:
        source = name_source(incident.restored_from)
        if is_counted:
            source = "the script's own checkpoint"
        bound = "at least " if incident.at_least else ""
        return f"recovered in {bound}{incident.recovery_seconds:.3f} s from {source}"
    if group.progress.reports_steps or is_counted:
        silent = "the script has made no new step"
    else:
        silent = "the script reports no steps"
    return (
        f"relaunched in {incident.recovery_seconds:.3f} s; "
        f"{silent}, so KeepStep cannot tell when training continued"
    )


def _close_all(
    group: Group, ranks: tuple[RankReport, ...], now: float
) -> tuple[Group, Incident | None]:
    """Close all open incidents. Return also the newest one, or None if there was no recovery."""
    if group.recovery is None:
        return group, None
    newest = with_phases(group.recovery, ranks, now)
    assert newest.recovered_at is not None

    def completed(incident: Incident) -> Incident:
        step = resumed_step(group, ranks) if "first_step" in newest.phases_ms else None
        if group.progress.counted_step is None:
            return with_later_loss(incident, group.protection.later_stage)
        return with_script_resume(incident, step)

    for incident in group.history.incidents:
        if incident.recovered_at is None and incident.key != newest.key:
            group = put_incident(group, completed(close_incident(incident, newest.recovered_at)))
    newest = completed(newest)
    return replace(put_incident(group, newest), recovery=None), newest
