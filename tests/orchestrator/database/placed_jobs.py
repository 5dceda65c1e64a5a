"""A placed job whose reports fill the ledger of a real store."""

from typing import Any

from orchestrator.costs.model import HOUR
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.rules.totals import LedgerTotals
from orchestrator.costs.service import CostService
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import ClusterView, GroupView
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import RAY_GPU_TYPE
from tests.orchestrator import make
from tests.orchestrator.database.values import FENCE, submitted
from tests.simulation.clock import SimClock
from workers.contract.messages import Bucket, Outcome, Timesheet

START = make.NOW + 15.5 * HOUR  # 2027-01-15T23:30Z
NODES = tuple(make.node(f"n{n}", cpus=8, gpus=8, labels={RAY_GPU_TYPE: "H100"}) for n in range(2))
DONE = {"outcome": Outcome.SUCCEEDED, "reason": "Completed"}


def sheet(pending: Bucket = Bucket.PRODUCTIVE, pending_s: float = 0.0, steps: int = 0, **settled: float) -> Timesheet:
    """Return a timesheet. Each further keyword names a bucket and gives its seconds."""
    buckets = {Bucket(name): seconds for name, seconds in settled.items()}
    return Timesheet(buckets, pending, pending_s, steps)


class PlacedJob:
    """A job that got two nodes with one GPU each at ``START``."""

    def __init__(self, store: SqlStore, id: str = "job-aaaaaaaaaaaa", fence: int = FENCE, user: str = "admin", **spec: Any) -> None:
        spec.setdefault("resources", {"nodes": 2, "gpus_per_node": 1})
        job = make.job(id=id, spec=make.spec(**spec), created_at=START - 600, user=user)
        self.store, self.id, self.fence, self.version = store, id, fence, 0
        store.add_job(job, submitted(job), None, "")
        self.run_pass(0, make.ABSENT)

    def run_pass(self, after_s: float, view: GroupView) -> JobUpdate:
        job = self.store.job(self.id)
        key, attempts = (self.id, job.attempt), {attempt.job_id: attempt for attempt in self.store.attempts(self.id)}
        decided = plan_jobs(ClusterView((job,), attempts, {key: view}, NODES, removed_groups=frozenset([key])), START + after_s, make.ROOTS)
        assert not decided.broken
        self.store.save_update(decided.updates[0], self.fence)
        return decided.updates[0]

    def report(self, timesheet: Timesheet, news: bool = True, late_s: float = 0.0, **more: Any) -> JobUpdate:
        self.version += news
        view = make.group_view(version=self.version, timesheet=timesheet, **more)
        return self.run_pass(timesheet.total_s + late_s, view)

    def costs(self, *prices: Price) -> CostService:
        return CostService(self.store, SimClock(), prices)

    def totals(self, *prices: Price) -> LedgerTotals:
        return self.costs(*prices).sum_by_job([self.id])[self.id]
