"""What people can ask about a sweep or a study: what it may cost, and what it has found."""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.common.formatting.units import format_money, format_number
from keepstep.schemas import Findings, Report
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.experiments.decision import MemberObservation
from orchestrator.core.experiments.findings import build_findings
from orchestrator.core.experiments.studies.rule import plan_study_trials
from orchestrator.core.experiments.sweep_report import CURVES, sweep_findings
from orchestrator.core.experiments.trials import TrialCurve
from orchestrator.core.model.entities import Job
from orchestrator.core.model.periods import HardwareShare
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.errors import RefusedError
from orchestrator.services.jobs.known_nodes import KnownNodes
from orchestrator.services.jobs.results.costs import CostService
from orchestrator.services.jobs.results.measurements import MeasurementReader
from workers.system.background import BoundedExecutor

CURVE_POINTS = 200
CURVES_TIMEOUT_S = 5.0


class ReportService:
    """Builds the reports of sweeps and studies.

    Expects jobs that the caller may view. Raises Unavailable.
    """

    def __init__(
        self, store: SqlStore, costs: CostService, measurements: MeasurementReader
    ) -> None:
        self._store = store
        self._costs = costs
        self._measurements = measurements
        self._calls = BoundedExecutor(16)

    def report(self, job: Job, limit: int) -> Report:
        """Return what a sweep or study has found so far.

        ``limit``: how many of a sweep's jobs to list at most. Raises RefusedError ``not_a_set`` for
        an ordinary job, which has no ``set_state``.
        """
        if job.set_state is None:
            raise RefusedError(
                "not_a_set",
                f"job {job.id} is neither a sweep nor a study, so it has no report; "
                f"try `keepstep usage {job.id}`",
            )
        # A sweep is ranked on request. A study stores its findings when it concludes, and until
        # then its status message stands in.
        findings = (
            self._build_sweep_findings(job, limit)
            if job.spec.sweep
            else self._store.sets.findings(job.id)
        )
        findings = findings or build_findings(
            "unknown" if job.state.final else "running", f"{job.message.rstrip('.')}."
        )
        findings.setdefault("bars", [])  # a stored report may have none
        return Report(
            **findings,
            job_id=job.id,
            name=job.name,
            kind=job.spec.study.kind if job.spec.study else job.kind,
            state=job.state.value,
            cost=self._costs.sum_by_job([job.id])[job.id].cost() if self._costs.currency else None,
            currency=self._costs.currency,
        )

    def _build_sweep_findings(self, job: Job, limit: int) -> Findings:
        """Rank up to ``limit`` members of a sweep, and add their costs and the best curves."""
        assert job.spec.sweep is not None
        metric = job.spec.sweep.metric
        highest_first = metric is not None and metric.goal == "maximize"
        ranked = self._store.sets.ranked(job.id, highest_first, limit)
        # The curves come from storage, which may hang. The report is still useful without them.
        try:
            curves = (
                self._calls.wait(
                    self._read_curves, ranked[:CURVES], metric.name, limit_s=CURVES_TIMEOUT_S
                )
                if metric
                else {}
            )
            notes = []
        except Exception as error:  # storage drivers raise anything
            curves = {}
            notes = [f"The curves are missing, because storage cannot be read: {error}"]
        costs = self._costs.sum_by_job(
            [job.id, *(observation.member.job_id for observation in ranked)]
        )
        findings = sweep_findings(job, ranked, curves, costs, self._costs.currency)
        return findings | {"notes": [*findings["notes"], *notes]}

    def _read_curves(self, best: Sequence[MemberObservation], metric: str) -> dict[str, TrialCurve]:
        """Return the curve of ``metric`` for each of these sweep members that has a job."""
        return {
            member.name: self._measurements.read_curve(member_job, metric, CURVE_POINTS)
            for member, member_job in best
            if member_job is not None
        }


def describe_max_cost(spec: JobSpec, nodes: KnownNodes, costs: CostService, now: float) -> str:
    """Return a sentence that says what a study costs at most.

    A study runs a series of short jobs, its trials. We assume that every trial runs into its time
    limit, on the most expensive nodes that suit it.
    """
    assert spec.study is not None
    trials = [trial.resources for trial in plan_study_trials(spec).values()]
    hours = spec.study.minutes / 60
    gpu_hours = hours * sum(trial.nodes * trial.gpus_per_node for trial in trials)
    node_hours = hours * sum(trial.nodes for trial in trials)
    amount = (
        f"{format_number(gpu_hours)} GPU hours"
        if gpu_hours
        else f"{format_number(node_hours)} node hours"
    )
    rates_by_trial = []  # each trial's rate on each kind of node that suits it
    for trial in trials:
        gpus = trial.nodes * trial.gpus_per_node
        cpus = trial.nodes * trial.cpus_per_node
        shares = [HardwareShare(gpus, cpus, labels) for labels in nodes.labels(trial)]
        rates_by_trial.append([costs.rate((share,), now) for share in shares])
    # Name an amount of money only if no price is missing.
    are_all_priced = all(
        rates and not any(rate.missing for rate in rates) for rates in rates_by_trial
    )
    if are_all_priced:
        hourly = sum(max(rate.hourly or 0.0 for rate in rates) for rates in rates_by_trial)
        amount += f" or {format_money(hours * hourly, costs.currency)}"
    text = (
        f"The study runs up to {len(trials)} trials, one after the other. "
        f"Each ends after {spec.study.steps:,} steps"
    )
    return f"{text} or {spec.study.minutes:g} min. Besides their starts, they cost at most {amount}"
