"""What people can ask about a sweep or a study: what it may cost, and what it has found."""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.schemas import Findings, Report
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.experiments.decision import MemberObservation
from orchestrator.core.experiments.findings import build_findings
from orchestrator.core.experiments.sweep_report import CURVES, sweep_findings
from orchestrator.core.experiments.trials import TrialCurve
from orchestrator.core.model.entities import Job
from orchestrator.errors import RefusedError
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
            kind=job.kind,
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
