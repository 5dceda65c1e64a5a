"""The rule of a study: run one trial after the other, disturb those that ask for it, and conclude.

PURE. Trials never run side by side. They would slow each other down, they may use the same files,
and each shows whether the next is needed.

A trial is a short run of the job, and a member of the study. In
it, ``requests`` sets a job's desired state, ``promotions`` its ``stop_at``, and ``kills`` names a
rank to kill. A pause is a step at which a trial's ranks wait to be killed or suspended.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import RankPhase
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
    plan_trials: Callable[[JobSpec, Study], dict[str, JobSpec]]
    conclude: Callable[[StudyContext], Findings]


KINDS = {
    module.__name__.rpartition(".")[2]: StudyDefinition(module.plan_trials, module.conclude_study)
    for module in (resume, precision, scaling, compare, preflight)
}


def plan_study_trials(spec: JobSpec) -> dict[str, JobSpec]:
    """Return the specs of all trials that a study may need, by name. Raises InvalidSpecError."""
    assert spec.study is not None
    return KINDS[spec.study.kind].plan_trials(spec, spec.study)


def advance_study(
    job: Job, experiment: ExperimentView, decision: ExperimentDecision, may_start: bool, now: float
) -> None:
    """Add a study's next moves: steer its running trial, start the next one, or conclude."""
    assert job.spec.study is not None
    # A trial is settled once its job has ended, or was deleted and is None.
    for member, trial_job in experiment.active:
        if trial_job is None or trial_job.state.final:
            decision.members.append(replace(member, status=MemberStatus.SETTLED))
        elif member.name in experiment.trials:
            _steer_trial(experiment.trials[member.name], job.spec.study, decision, now)
    # Wait until no trial is active, and the results of all started ones were read from storage.
    are_results_missing = len(experiment.trials) < decision.state.started
    if experiment.active or are_results_missing:
        return
    # Try to conclude. If that needs another trial, the exception says which.
    try:
        planned = plan_study_trials(job.spec)
        context = StudyContext(job.spec, planned, experiment.trials, experiment.cluster)
        findings = KINDS[job.spec.study.kind].conclude(context)
    except TrialNeededError as needed:
        if may_start:
            decision.starts.append(
                MemberStart(ExperimentMember(decision.state.started, needed.name), needed.spec)
            )
            decision.state = replace(
                decision.state, started=decision.state.started + 1, killed_at=None
            )
        return
    except UnusableTrialError as error:
        findings = build_findings("unknown", str(error))
    job_ids = {f"{name}_job": trial.job.id for name, trial in experiment.trials.items()}
    finish_study(findings | {"data": findings["data"] | job_ids}, decision)


def finish_study(findings: Findings, decision: ExperimentDecision) -> None:
    """End a study with these findings. It fails only if it has found no answer."""
    if findings["verdict"] == "unknown":
        ending = ExperimentOutcome(JobState.FAILED, Reason.INCONCLUSIVE, findings["message"])
    else:
        ending = ExperimentOutcome(JobState.SUCCEEDED, Reason.COMPLETED, findings["message"])
    decision.findings = findings
    decision.state = replace(decision.state, ending=ending)


def _steer_trial(
    trial: TrialResult, study: Study, decision: ExperimentDecision, now: float
) -> None:
    """Disturb a running trial as its study has planned, and stop it once it can show no more.

    At its first pause, a rank is killed. At its second, it is suspended and then resumed. It is
    stopped if it reports no steps, or has reached the study's target.
    """
    job = trial.job
    # ``retry_at`` is set while a job backs off after lost attempts. A study cancels it instead of
    # waiting. Real trials fail instead of backing off, so this concerns only the probe job of a
    # preflight study, which has no ``spec.trial``.
    if job.turn.retry_at is not None and job.desired is DesiredJobState.RUN:
        decision.requests[job.id] = DesiredJobState.CANCEL
    if job.spec.trial is None or job.desired is DesiredJobState.CANCEL:
        return
    pauses = job.spec.trial.pauses
    is_silent = (
        job.state is JobState.RUNNING
        and not job.best_step
        and now - (job.started_at or now) > job.spec.timeouts.start_s
    )
    if is_silent:
        decision.requests[job.id] = DesiredJobState.CANCEL
    elif (
        not pauses
        and study.until is not None
        and find_target_index(trial.curve, study.metric, study.until)
    ):
        # This sets ``stop_at`` before the cancel, so that the trial ends as a success.
        decision.promotions[job.id] = trial.curve[-1].step
        decision.requests[job.id] = DesiredJobState.CANCEL
    elif (
        job.state is JobState.SUSPENDED
        and job.desired is DesiredJobState.SUSPEND
        and len(pauses) > 1
    ):
        # The suspend at its second pause is complete, so resume it.
        decision.requests[job.id] = DesiredJobState.RUN
    elif (
        job.state is JobState.RUNNING
        and job.desired is DesiredJobState.RUN
        and 0 <= job.generation < len(pauses)
    ):
        # Each disturbance starts a new generation, so that is also the number of the next pause.
        _disturb_at_pause(trial, pauses[job.generation], decision, now)


def _disturb_at_pause(
    trial: TrialResult, after_steps: int, decision: ExperimentDecision, now: float
) -> None:
    """Disturb a trial once all its ranks wait at the pause that follows ``after_steps`` steps.

    In the first generation, kill the last rank. In a later one, suspend the job.
    """
    job = trial.job
    # A rank that waits at a pause reports the phase EVAL.
    at_pause = (job.generation, trial.first_step + after_steps, RankPhase.EVAL)
    if {(rank.generation, rank.step, rank.phase) for rank in trial.ranks} != {at_pause}:
        return
    if job.generation > 0:
        decision.requests[job.id] = DesiredJobState.SUSPEND
    elif decision.state.killed_at is None or now - decision.state.killed_at > KILL_AGAIN_S:
        # The kill is repeated after a while, because a server may die between saving and doing it.
        decision.kills[job.id] = trial.ranks[-1].rank
        decision.state = replace(decision.state, killed_at=now)
