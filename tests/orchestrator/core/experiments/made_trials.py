"""Runs the rule of a study on trials with given figures."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from keepstep.protocol.report import RankPhase, StepTimes
from keepstep.protocol.trial_facts import PreflightProbe, TrialFacts, format_log_line
from keepstep.schemas import Findings
from orchestrator.core.experiments.studies.rule import KINDS, plan_study_trials
from orchestrator.core.experiments.trials import ClusterReliability, CurvePoint, StudyContext, TrialNeededError, TrialResult
from orchestrator.core.ledger.totals import LedgerTotals
from orchestrator.core.model.entities import TrackedCheckpoint
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.job_spec import JobSpec, dump_spec
from tests.orchestrator import make
from workers.contract.messages import FailureClass, FollowUp, Incident, RankReport, RankState
from workers.contract.timesheet import Bucket

START_S, NODE_HOUR = 10.0, 36.0


@dataclass(frozen=True)
class Figures:
    """The parts of a step are in seconds. The loss after n steps is ``learns`` / n."""

    compute: float = 1.0
    data_wait: float | None = 0.0
    communication: float | None = 0.0
    batch: int | None = 64
    learns: float = 100.0
    recovery_s: float | None = 5.0
    start_s: float = START_S
    gpu_type: str = "H100"
    is_priced: bool = True
    saves: bool = False
    fails: bool = False
    probe: PreflightProbe | None = None


def study(kind: str, *others: dict[str, Any], job: dict[str, Any] | None = None, **fields: Any) -> JobSpec:
    whole = {"success": {"steps": 10_001}, "checkpoint": {"every_steps": 100}}
    section = {"kind": kind, "others": [dump_spec(make.spec(**{"checkpoint": whole["checkpoint"]} | other)) for other in others], **fields}
    return make.spec(study=section, **whole | (job or {}))


def concluded(spec: JobSpec, figures: Callable[[JobSpec], Figures]) -> tuple[Findings, list[str]]:
    """Return the findings, and the names of the trials that they needed. Raises Unusable."""
    assert spec.study is not None
    ended: dict[str, TrialResult] = {}
    while True:
        try:
            return KINDS[spec.study.kind].conclude(
                StudyContext(spec, plan_study_trials(spec), ended, ClusterReliability(currency="USD"))
            ), [*ended]
        except TrialNeededError as needed:
            ended[needed.name] = _trial(needed.spec, figures(needed.spec))


def _trial(spec: JobSpec, given: Figures) -> TrialResult:
    if given.fails:
        return TrialResult(make.job(JobState.FAILED, spec=spec, message="out of memory"))
    if spec.trial is None:
        return TrialResult(make.job(JobState.SUCCEEDED, spec=spec), logs={(0, 0): format_log_line(given.probe) if given.probe else ""})
    steps, waits = spec.trial.steps, (given.data_wait, given.communication)
    step_s = given.compute + sum(wait or 0.0 for wait in waits)
    times = StepTimes(steps, steps * step_s, *(None if wait is None else steps * wait for wait in waits))
    ranks = tuple(
        replace(RankReport(rank, rank, "n", 0, 0, 1, RankState.RUNNING, RankPhase.STEP), times=times, recent_times=times)
        for rank in range(spec.resources.nodes)
    )
    seconds = {Bucket.STARTUP: given.start_s, Bucket.PRODUCTIVE: steps * step_s}
    units = spec.resources.nodes * max(1, spec.resources.gpus_per_node)
    costs = {bucket: each * units * NODE_HOUR / 3600 for bucket, each in seconds.items()}
    totals = LedgerTotals(seconds, costs=costs) if given.is_priced else LedgerTotals(seconds, missing_prices=frozenset({"gpu_hour"}))
    kill = Incident("job-a", 1, 0, 0.0, "signal", FailureClass.INFRASTRUCTURE, "", FollowUp.RESTART, drill="kill")
    return TrialResult(
        make.job(JobState.SUCCEEDED, spec=spec, best_step=steps, attempt=1), make.attempt(ranks=ranks),
        [CurvePoint(step, step * step_s, given.learns / step) for step in range(1, steps + 1)], totals,
        incidents=[replace(kill, recovery_seconds=given.recovery_s)] if spec.trial.pauses else [],
        logs={(0, 0): format_log_line(TrialFacts(10**9, given.batch, 3 * 10**9))},
        checkpoint=TrackedCheckpoint("job-a", 1, 0, steps, "", 10**9, 1, 1, 0.0, write_seconds=2.0) if given.saves else None,
        gpu_types=frozenset([given.gpu_type] if spec.resources.gpus_per_node else []),
    )  # fmt: skip
