"""PURE: opens an incident at each failure and closes it when a later generation trains. The server does the same for lost attempts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from keepstep.reasons import EventReason
from workers.contract.messages import FollowUp, Incident, RankReport
from workers.contract.protection import LaterStage
from workers.policy.causes import Cause
from workers.policy.counted_steps import resumed_step
from workers.policy.group import KEPT_INCIDENTS, Group, Recovery
from workers.policy.verdict import Verdict


def put(group: Group, incident: Incident) -> Group:
    """Add or replace an incident."""
    others = tuple(i for i in group.incidents if i.key != incident.key)
    return replace(group, incidents=(*others, incident)[-KEPT_INCIDENTS:])


def amend(group: Group, **facts: Any) -> Group:
    """Change the open incident."""
    assert group.recovery is not None
    if "blamed_node" in facts:
        facts["blamed_node_name"] = _node_name(group, facts["blamed_node"])
    incident = replace(group.recovery.incident, **facts)
    return put(replace(group, recovery=replace(group.recovery, incident=incident)), incident)


def _node_name(group: Group, node_id: str | None) -> str | None:
    return next((place.label for place in group.spec.nodes if place.node_id == node_id), None)


def new_incident(group: Group, verdict: Verdict, node: str | None, now: float) -> Incident:
    """Return a new incident. The attempt continues, unless the caller changes the action."""
    at = verdict.at or now
    blamed = group.report_of(verdict.rank)
    role = f", in role {blamed.role}" if blamed and blamed.role else ""
    where = f"{role}, on node {blamed.place.label}" if blamed else ""
    steps = [r.step for r in group.ranks if r.step and r.generation == group.generation]
    knows_step = group.reports_steps or (group.counted_step and steps)  # the saved books may be a minute old
    if not steps and group.books.generation == group.generation:  # the coordinator was lost with all agents
        steps = [group.books.step]
    restored = group.restore.reached_step if group.restore is not None else 0
    return Incident(
        job_id=group.spec.job_id,
        attempt=group.spec.attempt,
        generation=max(group.generation, group.spec.first_generation),
        at=at,
        cause=verdict.cause.value,
        kind=verdict.kind,
        evidence=f"{verdict.evidence}{where}",
        hint=verdict.advice,
        action=FollowUp.REPLACE if verdict.cause == Cause.NODE_LOST else FollowUp.RESTART,
        blamed_rank=verdict.rank,
        blamed_node=node,
        blamed_node_name=_node_name(group, node),
        exit_code=verdict.exit_code,
        signal=verdict.signal,
        excerpt=verdict.excerpt[-8192:],
        stacks=verdict.stacks,
        drill=verdict.drill,
        last_step=max([*steps, restored]) if knows_step else None,
        phases_ms={"detect": round(max(0.0, now - at) * 1000, 3)},
    )


def resumed(incident: Incident, step: int | None, source: Source, newest_step: int | None = None) -> Incident:
    """Return the incident with the number of lost steps. ``step``: training continued from it; None if unknown.

    ``newest_step``: the steps up to it are repeated on purpose."""
    if incident.action == FollowUp.RESTART_RANK:  # the failure that ended its generation has lost these steps
        return incident
    incident = replace(incident, resumed_step=step, restored_from=source, lost_steps=None, verification_steps=0)
    if step is None or incident.last_step is None:
        return incident
    if newest_step is None:
        return replace(incident, lost_steps=max(0, incident.last_step - step))
    last_step = max(incident.last_step, newest_step)  # the last reports may be older than the last snapshots
    return replace(incident, last_step=last_step, lost_steps=last_step - newest_step, verification_steps=newest_step - step)


def doubt(reasons: Iterable[str]) -> str:
    """Return the words for a resume with warnings of these reasons. Empty if there are none."""
    names = ", ".join(dict.fromkeys(reasons))
    return f"the resume may be wrong: see {names}" if names else ""


def lost_text(group: Group, steps: int, differs: bool = False) -> str:
    """Return what a restart cost that repeats ``steps``. If the job has warnings, it may have lost more than these."""
    count = f"{steps} step{'' if steps == 1 else 's'}"
    doubts = (EventReason.RESUME_DIFFERS, *group.doubts) if differs else group.doubts
    return f"{count} repeated, but {doubt(doubts)}" if doubts else f"{count} lost"


def _describe_cost(group: Group, incident: Incident) -> str:
    """Return the lost steps of a recovery, and what was compared."""
    if incident.lost_steps is None:
        return ""
    resumes = group.verification.resumes
    verification = resumes[-1].verification if resumes else None
    if verification is Verification.DIFFERS:
        return f", {lost_text(group, incident.lost_steps + incident.verification_steps, differs=True)}"
    if group.doubts:
        text, on_purpose = f", {lost_text(group, incident.lost_steps + incident.verification_steps)}", ""
    else:
        text = f", {lost_text(group, incident.lost_steps)}"
        on_purpose = f", {incident.verification_steps} repeated on purpose" if incident.verification_steps else ""
    if not resumes or incident.restored_from is Source.NONE:
        return text
    return f"{text}{on_purpose}; verification: {verification or 'none yet'}"


def recovered(incident: Incident, at: float) -> Incident:
    """Return the incident, closed at ``at`` (Unix seconds)."""
    return replace(incident, recovered_at=at, recovery_seconds=round(max(0.0, at - incident.at), 6))


def resumed_by_script(incident: Incident, step: int | None) -> Incident:
    """Complete a closed incident of a script with counted steps. ``step``: that of its own checkpoint; None if unknown."""
    if step is None or incident.last_step is None or step > incident.last_step:  # then the count has missed steps
        return replace(incident, resumed_step=step, lost_steps=None, recovery_seconds=None)
    if step == 0:  # it has closed at the first repeated step, because catching up takes as long as the job so far
        incident = replace(incident, recovery_seconds=None)
    return resumed(incident, step, Source.NONE)


def with_later_loss(incident: Incident, later: LaterStage | None) -> Incident:
    """Add the steps that a later stage has lost to a closed incident. If they are unknown, so is the sum."""
    if later is None or incident.lost_steps is None or incident.generation < later.first_generation:
        return incident
    reached, step = later.starts.step_before, later.resumed_step
    if incident.generation != later.previous_generation or not reached or step is None or step > reached:
        return replace(incident, lost_steps=None, recovery_seconds=None)
    return replace(incident, lost_steps=incident.lost_steps + reached - step, recovery_seconds=None)  # it has yet to catch up


def with_phases(recovery: Recovery, ranks: tuple[RankReport, ...], now: float) -> Incident:
    """Return the incident, closed and with its phases. They add up to the recovery time."""
    incident = recovery.incident
    stopped = recovery.stopped_at or recovery.decided_at
    launched = max(r.started_at or now for r in ranks)
    marks = [("detect", incident.at, recovery.decided_at), ("stop", recovery.decided_at, stopped), ("launch", stopped, launched)]
    end = launched
    if all(r.new_step_at is not None for r in ranks):
        loaded = restored = max(launched, *((r.first_step_at if r.counted else r.loaded_at) or 0.0 for r in ranks))
        if loaded > launched:
            marks.append(("load", launched, loaded))
        if not any(r.counted for r in ranks):
            restored = max(r.restored_at or loaded for r in ranks)
            marks.append(("restore", loaded, restored))
        end = max(r.new_step_at or now for r in ranks)
        marks.append(("first_step", restored, end))
    phases = {name: round(max(0.0, to - since) * 1000, 3) for name, since, to in marks}
    return recovered(replace(incident, phases_ms=phases), end)


def now_training(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Mark the generation as training, and close open incidents."""
    if group.first:
        started = min([now, *(r.ended_at for r in ranks if r.ended_at is not None)])  # ranks may have ended before we noticed
        group = replace(group, started_at=started)
    group, incident = _close_all(group, ranks, now)
    if incident is not None:
        message = f"{incident.cause}: {_how_recovered(group, incident)}{_describe_cost(group, incident)}"
        group = group.say(now, EventReason.RECOVERED, message, incident.blamed_rank)
    full = len(group.spec.nodes) == group.spec.resources.nodes  # then all sizes get another chance
    elastic = group.roster.elastic or all(r.elastic for r in ranks)
    group = group.with_roster(elastic=elastic, last_trained_size=None, failed_sizes=frozenset() if full else group.roster.failed_sizes)
    return replace(group, training=True)


def _how_recovered(group: Group, incident: Incident) -> str:
    is_counted = group.counted_step is not None
    if is_counted and incident.resumed_step == 0:
        return "the script has started over"
    if group.later_stage and incident.lost_steps is not None:
        return "the training without snapshots runs again"
    if incident.recovery_seconds is None:
        return "the script runs again, but KeepStep cannot tell which steps it repeats"
    if "first_step" in incident.phases_ms:
        source = "the script's own checkpoint" if is_counted else incident.restored_from
        return f"recovered in {incident.recovery_seconds:.3f} s from {source}"
    silent = "the script has made no new step" if group.reports_steps or is_counted else "the script reports no steps"
    return f"relaunched in {incident.recovery_seconds:.3f} s; {silent}, so KeepStep cannot tell when training continued"


def _close_all(group: Group, ranks: tuple[RankReport, ...], now: float) -> tuple[Group, Incident | None]:
    """Close all open incidents. Return also the newest one, or None if there was no recovery."""
    if group.recovery is None:
        return group, None
    newest = with_phases(group.recovery, ranks, now)
    assert newest.recovered_at is not None

    def completed(incident: Incident) -> Incident:
        step = resumed_step(group, ranks) if "first_step" in newest.phases_ms else None
        return with_later_loss(incident, group.protection.later_stage) if group.counted_step is None else resumed_by_script(incident, step)

    for incident in group.incidents:
        if incident.recovered_at is None and incident.key != newest.key:
            closed = resumed(incident, newest.resumed_step, newest.restored_from, group.restore.newest_step if group.restore else None)
            group = put(group, completed(recovered(closed, newest.recovered_at)))
    newest = completed(newest)
    return replace(put(group, newest), recovery=None), newest
