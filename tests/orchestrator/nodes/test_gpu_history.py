"""The GPU history in both databases: absurd readings, and owners that are deleted."""

import math

import pytest

from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.rules.plan import NodePlan, NodePlanInput, plan_nodes
from tests.orchestrator import make
from tests.orchestrator.database.placed_jobs import DONE, NODES, PlacedJob, sheet
from tests.orchestrator.database.values import FENCE
from workers.contract.health import GpuUsage, Usage


@pytest.mark.slow
def test_a_history_skips_absurd_readings_and_ends_with_its_owner(store: SqlStore) -> None:
    placed = PlacedJob(store)
    world = NodePlanInput({}, NODES, store.nodes.alarms())
    store.nodes.save(plan_nodes(world, make.NOW), FENCE)
    readings = (40.0, math.nan, math.inf, -1.0, 1e300)
    gpus = tuple(GpuUsage(index, "H100", busy_percent=busy, job_id=placed.id) for index, busy in enumerate(readings))
    for _ in range(2):
        store.nodes.save_usage({"n0": Usage(gpus=gpus)}, FENCE, make.NOW)
    for history in (store.gpu_history(placed.id), store.nodes.gpu_history("n0")):
        assert [[gpu.use for gpu in sample.gpus] for sample in history] == [[40, None, None, None, None]]
    placed.report(sheet(productive=100), **DONE)
    store.delete_job(placed.id)
    store.nodes.save(NodePlan(forget=[store.nodes.records()["n0"]]), FENCE)
    assert store.gpu_history(placed.id) == store.nodes.gpu_history("n0") == []
