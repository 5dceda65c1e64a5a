"""A machine whose workers come and go, and the processes that are no nodes."""

from dataclasses import replace

import pytest

from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.rules import operator_requests
from orchestrator.nodes.rules.advice import raised_alarms
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.suspects import FLAP_WINDOW_S
from tests.orchestrator.make import node
from tests.orchestrator.nodes.fleet import Fleet, fault


def join(fleet: Fleet, node_id: str, cpus: int = 4) -> None:
    fleet.nodes[node_id] = replace(node(node_id, cpus=cpus), name="n0", address="10.0.0.9")
    fleet.run_pass()


def leave(fleet: Fleet, node_id: str) -> None:
    fleet.nodes[node_id] = replace(fleet.nodes[node_id], state=NodeState.UNREACHABLE, cpus=0)
    fleet.run_pass()


def test_a_cordon_covers_a_new_worker_before_any_pass_has_seen_it() -> None:
    fleet = Fleet()
    fleet.operator_request(operator_requests.cordon_node, DesiredNodeState.CORDONED)
    world = ClusterView((), {}, {}, (node("n0"), replace(node("pod"), name="n0", address="10.0.0.9"), node("n1")))
    assert [one.desired for one in apply_cordons(world, fleet.records, fleet.now).nodes] == ["cordoned", "cordoned", "schedulable"]


def test_a_machine_returns_before_ray_has_noticed_its_loss() -> None:
    fleet = Fleet()
    join(fleet, "new")
    leave(fleet, "n0")
    assert (fleet.n0.workers, fleet.advice.status) == ((fleet.nodes["new"],), "healthy")
    assert (fleet.reasons, len(fleet.n0.losses)) == (["NodeJoined", "NodeLost"], 1)


@pytest.mark.parametrize("lost", ["n0", "second"])
def test_the_loss_of_one_worker_is_an_event(lost: str) -> None:
    fleet = Fleet()
    join(fleet, "second")
    for number in range(5):
        fleet.run_pass(FLAP_WINDOW_S)
        leave(fleet, lost)
        assert (fleet.advice.status, fleet.reasons[-1], len(fleet.n0.workers)) == ("healthy", "NodeLost", 1)
        del fleet.nodes[lost]
        join(fleet, lost := f"pod-{number}")
        assert (fleet.advice.status, len(fleet.n0.workers), fleet.run_pass().changes) == ("healthy", 2, [])
        assert {worker.id for worker in fleet.n0.workers} <= set(fleet.n0.ids)


def test_a_server_process_does_not_hide_the_loss_of_its_machine() -> None:
    fleet = Fleet()
    join(fleet, "api", cpus=0)
    leave(fleet, "n0")
    assert fleet.advice.status == "lost"


def test_a_server_process_comes_and_goes_without_a_trace() -> None:
    fleet = Fleet()
    fleet.nodes["api"] = node("api", cpus=0)
    fleet.run_pass()
    leave(fleet, "api")
    assert (sorted(fleet.records), fleet.events) == (["n0", "n1", "n2"], [])


def test_trouble_with_the_head_is_an_alarm() -> None:
    fleet = Fleet()
    fleet.nodes["head"] = node("head", cpus=0, head=True)
    fleet.run_pass()
    assert not raised_alarms(fleet.alarms, fleet.records["head"])
    fleet.report(replace(fault("cordon"), message="/tmp is full"), name="head")
    (full,) = (message for _, message, _ in raised_alarms(fleet.alarms, fleet.records["head"]))
    assert "/tmp is full" in full
