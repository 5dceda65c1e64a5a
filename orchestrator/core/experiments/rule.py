"""Decides about one sweep or study: its new status, and what to do with its members. PURE.

A "set" is such an experiment. Invariants: a set is final only after all its members are; a set that
is suspended or held starts nothing; nothing depends on an event.

A set is stored as a job without attempts, and ``job.set_state`` has its progress. Its members are
ordinary jobs. A hold is a reason to keep it suspended although its user wants it to run, such as a
cost limit. ``ending`` is the outcome that the set gets once all its members have ended.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.reasons import Reason, mark_if_from_job
from orchestrator.core.experiments import sweep
from orchestrator.core.experiments.decision import ExperimentDecision, ExperimentView
from orchestrator.core.lifecycle import chains
from orchestrator.core.model.entities import AwaitedJob, Job, JobEvent
from orchestrator.core.model.experiment_state import ExperimentOutcome, ExperimentState
from orchestrator.core.model.holds import JobHold
from orchestrator.core.model.states import DesiredJobState, JobState

_S = JobState
STATES_BY_WORD = {
    "running": (_S.STARTING, _S.RUNNING, _S.RECOVERING, _S.CANCELLING),
    "waiting": (_S.PENDING,),
    "suspended": (_S.SUSPENDED,),
    "succeeded": (_S.SUCCEEDED,),
    "failed": (_S.FAILED,),
    "cancelled": (_S.CANCELLED,),
}


def decide_experiment(
    job: Job,
    experiment: ExperimentView,
    parents: Mapping[str, AwaitedJob],
    hold: JobHold | None,
    now: float,
) -> tuple[Job, ExperimentDecision]:
    """Return the sweep or study ``job`` with its new status, and what to do with its members.

    ``parents``: the jobs that it waits for, by id. ``hold``: why it must stay suspended, if it
    must.
    """
    assert job.set_state is not None
    decision = ExperimentDecision(replace(job.set_state, counts=experiment.counts))
    # The set starts no member until the jobs in its ``after`` have ended.
    if job.chain.awaits and job.desired is DesiredJobState.RUN:
        waiting = replace(job, state=_S.PENDING, suspended_at=None)
        update = chains.decide_chained_job(waiting, parents, now)
        decision.events += update.events
        return update.job, decision
    # A study of release 0.3 cannot go on.
    is_cancelled = job.desired is DesiredJobState.CANCEL or job.spec.sweep is None
    if is_cancelled and decision.state.ending is None:
        cancelled = ExperimentOutcome(_S.CANCELLED, Reason.CANCELLED, message="")
        decision.state = replace(decision.state, ending=cancelled)
    # Until the outcome is decided, the rule of the sweep or study adds its moves to ``decision``.
    if decision.state.ending is None:
        may_start = job.desired is DesiredJobState.RUN and hold is None
        sweep.advance_sweep(job, experiment, decision, may_start, now)
    # The keys of ``counts`` are the states in which the set has members.
    have_all_ended = all(state.final for state in experiment.counts)
    decision.cancels_members = decision.state.ending is not None and not have_all_ended
    state, reason, message = _derive_status(job, experiment, decision, hold)
    if (state, reason) != (job.state, job.reason):
        decision.events.append(JobEvent(job.id, now, str(reason), message))
    updated = replace(
        job,
        state=state,
        reason=str(reason),
        message=message,
        set_state=decision.state,
        ended_at=now if state.final else None,
        started_at=job.started_at or (now if _has_started_members(experiment) else None),
        suspended_at=(job.suspended_at or now) if state is _S.SUSPENDED else None,
    )
    return updated, decision


def _has_started_members(experiment: ExperimentView) -> bool:
    return any(state != _S.PENDING for state in experiment.counts)


def _derive_status(
    job: Job, experiment: ExperimentView, decision: ExperimentDecision, hold: JobHold | None
) -> tuple[JobState, str, str]:
    """Return the state, reason and message of a sweep or study, from those of its members.

    There are three cases: its outcome is decided, it is to be suspended, or it goes on.
    """
    ending = decision.state.ending
    summary = summarize_members(job, decision.state)
    if ending is not None:
        if not decision.cancels_members:  # all members have ended
            # Only the outcome of a cancellation has no message of its own.
            return ending.state, ending.reason, ending.message or f"cancelled; {summary}"
        if ending.state is _S.CANCELLED:
            return _S.CANCELLING, Reason.CANCEL_REQUESTED, f"cancel requested; {summary}"
        return _S.RUNNING, Reason.TRAINING, f"ending its other members; {summary}"
    has_running = any(state in experiment.counts for state in STATES_BY_WORD["running"])
    # The set counts as suspended only once no member runs or waits for nodes.
    if job.desired is DesiredJobState.SUSPEND or hold is not None:
        if has_running or _S.PENDING in experiment.counts:
            text = f"its members are saving their state; {summary}"
            return job.state, Reason.SUSPEND_REQUESTED, text
        if job.desired is DesiredJobState.RUN and hold is not None:
            text = f"suspended, because {hold.why}; {summary}; {hold.remedy}"
            return _S.SUSPENDED, hold.reason, text
        return _S.SUSPENDED, Reason.SUSPENDED, f"suspended; {summary}"
    # If no member runs, quote why the first unfinished one waits. Skip routine reasons: it was just
    # submitted or resumed, or it has paused at a rung, where members are compared.
    waiting = None if has_running else _find_open_member(experiment)
    why_waiting = ""
    if waiting and waiting.reason not in (Reason.SUBMITTED, Reason.AT_RUNG, Reason.RESUMED):
        why_waiting = f"{waiting.name}: {mark_if_from_job(waiting.message, waiting.message_source)}"
    text = "; ".join(filter(None, (summary, why_waiting, experiment.problem)))
    if job.started_at is None and not _has_started_members(experiment):
        return _S.PENDING, waiting.reason if waiting else Reason.SUBMITTED, text
    return _S.RUNNING, Reason.TRAINING, text


def _find_open_member(experiment: ExperimentView) -> Job | None:
    """Return the job of the first active member that has not ended."""
    for _, job in experiment.active:
        if job and not job.state.final:
            return job
    return None


def summarize_members(job: Job, state: ExperimentState) -> str:
    """Return "27 members: 8 running, 3 suspended, 16 not started"."""
    counts = {
        word: sum(state.counts.get(job_state, 0) for job_state in job_states)
        for word, job_states in STATES_BY_WORD.items()
    }
    if job.spec.sweep:
        counts["not started"] = state.total - state.started
        size = f"{state.total:,} member{'s' if state.total > 1 else ''}"
    else:
        size = f"up to {state.total} trials"
    parts = [f"{count:,} {word}" for word, count in counts.items() if count]
    return f"{size}: {', '.join(parts) or 'starting'}"
