"""Decides about one sweep or study: (set, its members, now) -> the set's new status and its moves.

PURE. Invariants: a set is final only after all its members are; a set that is suspended or held
starts nothing; nothing depends on an event.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.reasons import Reason, mark_source
from orchestrator.core.experiments import sweep
from orchestrator.core.experiments.decision import ExperimentDecision, ExperimentView
from orchestrator.core.experiments.studies import rule as study
from orchestrator.core.lifecycle import chains
from orchestrator.core.model.entities import AwaitedJob, Job, JobEvent
from orchestrator.core.model.experiment_state import ExperimentOutcome, ExperimentState
from orchestrator.core.model.holds import JobHold
from orchestrator.core.model.states import DesiredJobState, JobState

_S = JobState
WORDS = {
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
    assert job.set_state is not None
    moves = ExperimentDecision(replace(job.set_state, counts=experiment.counts))
    if job.chain.awaits and job.desired is DesiredJobState.RUN:
        step = chains.decide_chained_job(
            replace(job, state=_S.PENDING, suspended_at=None), parents, now
        )
        moves.events += step.events
        return step.job, moves
    if job.desired is DesiredJobState.CANCEL and moves.state.ending is None:
        moves.state = replace(
            moves.state, ending=ExperimentOutcome(_S.CANCELLED, Reason.CANCELLED, "")
        )
    if moves.state.ending is None:
        may_start = job.desired is DesiredJobState.RUN and hold is None
        (sweep.advance_sweep if job.spec.sweep else study.advance_study)(
            job, experiment, moves, may_start, now
        )
    moves.cancels = moves.state.ending is not None and not all(
        state.final for state in experiment.counts
    )
    state, reason, message = _status(job, experiment, moves, hold)
    if (state, reason) != (job.state, job.reason):
        moves.events.append(JobEvent(job.id, now, str(reason), message))
    return replace(
        job,
        state=state,
        reason=str(reason),
        message=message,
        set_state=moves.state,
        ended_at=now if state.final else None,
        started_at=job.started_at or (now if experiment.counts.keys() - {_S.PENDING} else None),
        suspended_at=(job.suspended_at or now) if state is _S.SUSPENDED else None,
    ), moves


def _status(
    job: Job, experiment: ExperimentView, moves: ExperimentDecision, hold: JobHold | None
) -> tuple[JobState, str, str]:
    ending = moves.state.ending
    counts = summarize_members(job, moves.state)
    if ending is not None and not moves.cancels:
        return ending.state, ending.reason, ending.message or f"cancelled; {counts}"
    if ending is not None and ending.state is _S.CANCELLED:
        return _S.CANCELLING, Reason.CANCEL_REQUESTED, f"cancel requested; {counts}"
    if ending is not None:
        return _S.RUNNING, Reason.TRAINING, f"ending its other members; {counts}"
    runs = any(state in experiment.counts for state in WORDS["running"])
    if job.desired is DesiredJobState.SUSPEND or hold is not None:
        reason = Reason.SUSPENDED
        text = f"suspended; {counts}"
        if job.desired is DesiredJobState.RUN and hold is not None:
            reason = hold.reason
            text = f"suspended, because {hold.why}; {counts}; {hold.remedy}"
        if runs or _S.PENDING in experiment.counts:
            return (
                job.state,
                Reason.SUSPEND_REQUESTED,
                f"its members are saving their state; {counts}",
            )
        return _S.SUSPENDED, reason, text
    first = (
        None
        if runs
        else next(
            (seen.job for seen in experiment.active if seen.job and not seen.job.state.final), None
        )
    )
    stuck = first is not None and first.reason not in (
        Reason.SUBMITTED,
        Reason.AT_RUNG,
        Reason.RESUMED,
    )
    why_stuck = (
        f"{first.name}: {mark_source(first.message, first.message_source)}"
        if first and stuck
        else ""
    )
    text = "; ".join(filter(None, (counts, why_stuck, experiment.problem)))
    if job.started_at is None and not experiment.counts.keys() - {_S.PENDING}:
        return _S.PENDING, first.reason if first else Reason.SUBMITTED, text
    return _S.RUNNING, Reason.TRAINING, text


def summarize_members(job: Job, state: ExperimentState) -> str:
    """Return "27 members: 8 running, 3 suspended, 16 not started"."""
    counts = {
        word: sum(state.counts.get(each, 0) for each in states) for word, states in WORDS.items()
    }
    if job.spec.sweep:
        counts["not started"] = state.total - state.started
    noun = (
        f"{state.total:,} member{'s' * (state.total > 1)}"
        if job.spec.sweep
        else f"up to {state.total} trials"
    )
    return (
        f"{noun}: "
        f"{', '.join(f'{count:,} {word}' for word, count in counts.items() if count) or 'starting'}"
    )
