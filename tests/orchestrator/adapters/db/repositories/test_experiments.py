"""The statements of sweeps, chains and cost limits, on each database."""

from __future__ import annotations

from pathlib import Path

import pytest

from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.model.states import JobState
from orchestrator.services.jobs.experiments import ReportService
from tests.orchestrator.core.experiments.conftest import Lab

pytestmark = pytest.mark.exhaustive


def test_a_sweep_from_its_limit_to_its_retry_and_deletion(store: SqlStore, tmp_path: Path) -> None:
    lab, halving = Lab(store, tmp_path / "jobs"), {"parameters": {"X": [7, 5, 6]}, "metric": {"name": "loss"}, "halving": {"min_steps": 10}}
    sweep = lab.submit(success={"steps": 20}, sweep=halving, max_cost=10.0)
    child = lab.submit(name="b", after=[{"job": sweep.id}])
    lab.until(sweep, lambda job: job.state is JobState.SUSPENDED)
    lab.service.set_max_cost(sweep.id, None)
    lab.until(sweep, lambda job: job.set_state and job.set_state.rung)
    lab.service.cancel(sweep.id, force=True)
    assert lab.until(child).reason == "ParentEnded"
    retry = lab.until(lab.submission.retry(sweep.id)[0])
    assert ReportService(store, lab.costs, lab.measurements).report(retry, 3)["data"]["best"]["values"] == {"X": "5"}
    assert store.ledger.failures(0.0, lab.clock.now())[1] > 0
    for job in (retry, sweep):
        lab.deletion.delete(job.id)
    assert [group.name for group in lab.costs.usage("job")[0]] == ["a", "a"]
    lab.loop.stop()
