"""The rule of a study: run one trial after the other, disturb those that ask for it, and conclude.

PURE. Trials never run side by side. They would slow each other down, they may use the same files,
and each shows whether the next is needed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from keepstep.protocol.report import RankPhase
from keepstep.reasons import Reason
from keepstep.schemas import Findings
from orchestrator.core.experiments.decision import ExperimentDecision, ExperimentView, MemberStart
from orchestrator.core.experiments.findings import build_findings
from orchestrator.core.experiments.studies import compare, precision, preflight, resume, scaling
from orchestrator.core.experiments.studies.equal_work import find_target_index
from orchestrator.core.experiments.trials import (
    StudyContext,
    TrialNeededError,
    TrialResult,
    UnusableTrialError,
)
from orchestrator.core.model.entities import Job
from orchestrator.core.model.experiment_state import (
    ExperimentMember,
    ExperimentOutcome,
    MemberStatus,
)
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec

KILL_AGAIN_S = 60.0  # the server may have died between saving a kill and doing it


class StudyDefinition(NamedTuple):
    planned: Callable[[JobSpec, Study], dict[str, JobSpec]]
    conclude: Callable[[StudyContext], Findings]


KINDS = {
    module.__name__.rpartition(".")[2]: StudyDefinition(module.plan_trials, module.conclude_study)
    for module in (resume, precision, scaling, compare, preflight)
}


def plan_study_trials(spec: JobSpec) -> dict[str, JobSpec]:
    """Return the specs of all trials that a study may need, by name. Raises InvalidSpecError."""
    assert spec.study is not None
    return KINDS[spec.study.kind].planned(spec, spec.study)


def advance_study(
    job: Job, experiment: ExperimentView, moves: ExperimentDecision, may_start: bool, now: float
) -> None:
    assert job.spec.study is not None
    for member, own in experiment.active:
        if own is None or own.state.final:
            moves.members.append(replace(member, status=MemberStatus.SETTLED))
        elif member.name in experiment.trials:
            _steer_trial(experiment.trials[member.name], job.spec.study, moves, now)
    if experiment.active or len(experiment.trials) < moves.state.started:
        return
    try:
        found = KINDS[job.spec.study.kind].conclude(
            StudyContext(
                job.spec, plan_study_trials(job.spec), experiment.trials, experiment.cluster
            )
        )
    except TrialNeededError as needed:
        if may_start:
            moves.starts.append(
                MemberStart(ExperimentMember(moves.state.started, needed.name), needed.spec)
            )
            moves.state = replace(moves.state, started=moves.state.started + 1, killed_at=None)
        return
    except UnusableTrialError as error:
        found = build_findings("unknown", str(error))
    finish_study(
        found
        | {
            "data": found["data"]
            | {f"{name}_job": trial.job.id for name, trial in experiment.trials.items()}
        },
        moves,
    )


def finish_study(found: Findings, moves: ExperimentDecision) -> None:
    state, reason = (
        (JobState.FAILED, Reason.INCONCLUSIVE)
        if found["verdict"] == "unknown"
        else (JobState.SUCCEEDED, Reason.COMPLETED)
    )
    moves.findings, moves.state = (
        found,
        replace(moves.state, ending=ExperimentOutcome(state, reason, found["message"])),
    )


def _steer_trial(trial: TrialResult, study: Study, moves: ExperimentDecision, now: float) -> None:
    """Kill a rank at the first pause of a trial.

    At the second one, suspend and resume it. Stop it once it can show no more.
    """
    job = trial.job
    # A probe; other trials fail instead of waiting.
    if job.turn.retry_at is not None and job.desired is DesiredJobState.RUN:
        moves.requests[job.id] = DesiredJobState.CANCEL
    if job.spec.trial is None or job.desired is DesiredJobState.CANCEL:
        return
    pauses = job.spec.trial.pauses
    is_silent = (
        job.state is JobState.RUNNING
        and not job.best_step
        and now - (job.started_at or now) > job.spec.timeouts.start_s
    )
    if is_silent:
        moves.requests[job.id] = DesiredJobState.CANCEL
    elif (
        not pauses
        and study.until is not None
        and find_target_index(trial.curve, study.metric, study.until)
    ):
        # Saved before the request, so that the trial ends as a success.
        moves.promotions[job.id] = trial.curve[-1].step
        moves.requests[job.id] = DesiredJobState.CANCEL
    elif (
        job.state is JobState.SUSPENDED
        and job.desired is DesiredJobState.SUSPEND
        and len(pauses) > 1
    ):
        moves.requests[job.id] = DesiredJobState.RUN
    elif (
        job.state is JobState.RUNNING
        and job.desired is DesiredJobState.RUN
        and 0 <= job.generation < len(pauses)
    ):
        paused = (job.generation, trial.first_step + pauses[job.generation], RankPhase.EVAL)
        if {(rank.generation, rank.step, rank.phase) for rank in trial.ranks} != {paused}:
            return
        if job.generation:
            moves.requests[job.id] = DesiredJobState.SUSPEND
        elif moves.state.killed_at is None or now - moves.state.killed_at > KILL_AGAIN_S:
            moves.kills[job.id], moves.state = (
                trial.ranks[-1].rank,
                replace(moves.state, killed_at=now),
            )
