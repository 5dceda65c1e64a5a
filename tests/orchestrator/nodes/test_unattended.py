"""Without a person, a cluster gets its nodes back, and one job cannot take them away."""

import random
from dataclasses import replace

import pytest

from orchestrator.nodes.model.records import DAY
from orchestrator.nodes.rules.checks import PROBATION_S
from orchestrator.nodes.rules.plan import BREAKER_CALM_S
from orchestrator.nodes.rules.quarantine import MAX_RETURNS
from orchestrator.scheduling.model import AvoidedNode, NodeHistory, NodeTrouble, SchedulingStatus
from tests.orchestrator.make import job, spec
from tests.orchestrator.nodes.fleet import PASSED, Fleet, fault


def restart(fleet: Fleet, name: str) -> None:
    fleet.nodes[name] = replace(fleet.nodes[name], id=f"{name} at {fleet.now}")
    fleet.run_pass(10)


@pytest.mark.parametrize(("size", "nodes"), [(3, 2), (3, 3), (4, 2), (4, 3)])
def test_flapping_never_takes_the_nodes_that_the_only_job_needs(size: int, nodes: int) -> None:
    fleet, dice = Fleet(size), random.Random(0)
    fleet.jobs = [job(spec=spec(resources={"nodes": nodes}))]
    for _ in range(300):
        restart(fleet, dice.choice(list(fleet.nodes)))
        assert size - len(fleet.cordoned) >= nodes
    assert fleet.alarms.breaker_since is None


@pytest.mark.parametrize(("nodes", "state"), [(4, "checking"), (1, "probation"), (9, "probation")])
def test_a_flapping_node_is_checked_at_once_if_a_job_needs_it(nodes: int, state: str) -> None:
    fleet = Fleet(4)
    for _ in range(3):
        restart(fleet, "n0")
    fleet.finish_check(PASSED)  # the quick one after its restart
    fleet.jobs = [job(spec=spec(resources={"nodes": nodes}))]
    fleet.run_pass()
    assert fleet.n0.quarantine_state == state


@pytest.mark.parametrize(("nodes", "wait_s"), [(1, DAY), (3, PROBATION_S)])
def test_a_node_returns_however_often_it_was_sick(nodes: int, wait_s: float) -> None:
    fleet = Fleet()
    fleet.jobs = [job(spec=spec(resources={"nodes": nodes}))]
    for _ in range(2 * MAX_RETURNS):
        fleet.report(fault())
        fleet.report()
        fleet.run_pass(wait_s)
        fleet.finish_check(PASSED)
        assert not fleet.cordoned


def test_the_breaker_resets_itself_once_all_nodes_are_well() -> None:
    fleet = Fleet(4)
    for conditions in ([fault()], []):
        for name in ("n0", "n1"):
            fleet.report(*conditions, name=name)
    fleet.run_pass(DAY, checked={"n0": PASSED, "n1": PASSED})
    assert fleet.alarms.breaker_since is not None
    fleet.run_pass(BREAKER_CALM_S)
    assert (fleet.alarms.breaker_since, fleet.reasons[-1]) == (None, "BreakerReset")


def test_a_node_that_a_job_avoids_only_warns_until_a_check_passes() -> None:
    fleet = Fleet(5)
    history = NodeHistory(avoided_nodes=(AvoidedNode("n0", fleet.now, NodeTrouble.SLOWNESS),))
    fleet.jobs = [job(scheduling=SchedulingStatus(node_history=history))]
    fleet.run_pass()
    assert fleet.advice.status == "warning"
    fleet.run_pass(PROBATION_S)
    assert fleet.n0.pending_check.level == "load"
    fleet.finish_check(PASSED)
    fleet.run_pass()
    assert fleet.advice.status == "healthy"
