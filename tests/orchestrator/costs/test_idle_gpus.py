"""Idle GPUs, from the reconciler's view of the nodes to the report."""

from dataclasses import replace

import pytest

from orchestrator.costs.model import HOUR, AttemptMeter
from orchestrator.costs.rules.booking import GpuSeconds, measure_gpus
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.service import CostPass, CostService
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.model.records import DAY
from tests.orchestrator import make
from tests.simulation.clock import SimClock

NODE, ATTEMPT_ON_3_GPUS = make.node("n1", gpus=8), replace(make.attempt(), gpus_per_node=3)
MIDNIGHT = 1_800_057_600.0  # 2027-01-16


@pytest.mark.parametrize(
    ("node", "attempts", "expected"),
    [
        (NODE, [], (8, 8, 0)),
        (NODE, [ATTEMPT_ON_3_GPUS, ATTEMPT_ON_3_GPUS], (8, 2, 0)),
        (NODE, [replace(ATTEMPT_ON_3_GPUS, state=AttemptState.ENDED)], (8, 8, 0)),
        (NODE, [replace(ATTEMPT_ON_3_GPUS, meter=AttemptMeter((), gone=(0,)))], (8, 8, 0)),
        (replace(NODE, desired=DesiredNodeState.DRAINING), [ATTEMPT_ON_3_GPUS], (8, 5, 5)),
        (replace(NODE, state=NodeState.UNREACHABLE), [ATTEMPT_ON_3_GPUS], (0, 0, 0)),
    ],
)
def test_gpus_of_a_reachable_node_are_idle_unless_an_attempt_holds_them(node, attempts, expected) -> None:
    assert measure_gpus([node], attempts, seconds=1) == {(): GpuSeconds(*expected, watched=1)}


def test_only_watched_time_counts_and_each_node_has_its_price(store: SqlStore) -> None:
    world = ClusterView((), {"job": ATTEMPT_ON_3_GPUS}, {}, (NODE, replace(make.node("n2", gpus=4), labels={"pool": "spot"})))
    clock = SimClock()
    cost_pass = CostPass(store, CostService(store, clock))
    for second in (*range(-90, 91, 10), *range(600, 731, 10)):  # the server stands still in between
        cost_pass.run(world, 0, MIDNIGHT + second)
    clock.at = MIDNIGHT + 730
    prices = [Price(gpu_hour=2), Price(gpu_hour=1, labels={"pool": "spot"}), Price(gpu_hour=4, valid_from="2027-01-16")]
    report = CostService(store, clock, prices).idle(MIDNIGHT - HOUR, MIDNIGHT + DAY)
    assert {day["day"]: day["recorded_seconds"] for day in report["days"]} == {"2027-01-15": 60, "2027-01-16": 240}
    assert (report["share"], report["unknown_seconds"]) == pytest.approx((9 / 12, HOUR + 730 - 300))
    assert report["cost"] == pytest.approx((60 * (5 * 2 + 4) + 240 * (5 * 4 + 4)) / HOUR)
    partly = CostService(store, clock, prices[1:2]).idle()
    assert (partly["cost"], partly["missing_prices"]) == (pytest.approx(300 * 4 / HOUR), ["gpu_hour for GPUs of unknown type"])
