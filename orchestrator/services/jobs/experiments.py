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

POINTS = 200  # of each curve
CURVES_S = 5.0


class ReportService:
    """Builds the reports of sweeps and studies.

    Expects jobs that the caller may view. Raises Unavailable.
    """

    def __init__(
        self, store: SqlStore, costs: CostService, measurements: MeasurementReader
    ) -> None:
        self._store = store
        self._costs = costs
        self._measure = measurements
        self._calls = BoundedExecutor(16)

    def report(self, job: Job, limit: int) -> Report:
        """Return what a sweep or study has found so far.

        ``limit``: the most members of a sweep. Raises RefusedError ``not_a_set``.
        """
        if job.set_state is None:
            raise RefusedError(
                "not_a_set",
                f"job {job.id} is neither a sweep nor a study, so it has no report; "
                f"try `keepstep usage {job.id}`",
            )
        found = self._of_sweep(job, limit) if job.spec.sweep else self._store.sets.findings(job.id)
        found = found or build_findings(
            "unknown" if job.state.final else "running", f"{job.message.rstrip('.')}."
        )
        found.setdefault("bars", [])  # release 0.2 stored none
        return Report(
            **found,
            job_id=job.id,
            name=job.name,
            kind=job.spec.study.kind if job.spec.study else job.kind,
            state=job.state.value,
            cost=self._costs.sum_by_job([job.id])[job.id].cost() if self._costs.currency else None,
            currency=self._costs.currency,
        )

    def _of_sweep(self, job: Job, limit: int) -> Findings:
        assert job.spec.sweep is not None
        metric = job.spec.sweep.metric
        ranked = self._store.sets.ranked(
            job.id, metric is not None and metric.goal == "maximize", limit
        )
        try:
            curves = (
                self._calls.wait(self._curves, ranked[:CURVES], metric.name, limit_s=CURVES_S)
                if metric
                else {}
            )
            notes = []
        except Exception as error:  # storage drivers raise anything
            curves, notes = {}, [f"The curves are missing, because storage cannot be read: {error}"]
        costs = self._costs.sum_by_job([job.id, *(seen.member.job_id for seen in ranked)])
        found = sweep_findings(job, ranked, curves, costs, self._costs.currency)
        return found | {"notes": [*found["notes"], *notes]}

    def _curves(self, best: Sequence[MemberObservation], metric: str) -> dict[str, TrialCurve]:
        return {
            member.name: self._measure.curve(own, metric, POINTS)
            for member, own in best
            if own is not None
        }


def describe_max_cost(spec: JobSpec, nodes: KnownNodes, costs: CostService, now: float) -> str:
    """Return in a sentence what a study costs if every trial runs into its time limit, on the
    dearest nodes that suit it.
    """
    assert spec.study is not None
    trials = [each.resources for each in plan_study_trials(spec).values()]
    hours = spec.study.minutes / 60
    gpu_hours, node_hours = (
        hours * sum(each.nodes * (each.gpus_per_node if gpus else 1) for each in trials)
        for gpus in (True, False)
    )
    amount = (
        f"{format_number(gpu_hours)} GPU hours"
        if gpu_hours
        else f"{format_number(node_hours)} node hours"
    )
    rates = [
        [
            costs.rate(
                (
                    HardwareShare(
                        each.nodes * each.gpus_per_node, each.nodes * each.cpus_per_node, labels
                    ),
                ),
                now,
            )
            for labels in nodes.labels(each)
        ]
        for each in trials
    ]
    if all(own and not any(rate.missing for rate in own) for own in rates):
        hourly = sum(max(rate.hourly or 0.0 for rate in own) for own in rates)
        amount += f" or {format_money(hours * hourly, costs.currency)}"
    text = (
        f"The study runs up to {len(trials)} trials, one after the other. "
        f"Each ends after {spec.study.steps:,} steps"
    )
    return f"{text} or {spec.study.minutes:g} min. Besides their starts, they cost at most {amount}"
