"""A node that needs a person causes exactly one notification."""

from dataclasses import replace

from orchestrator.nodes.model.node import NodeState
from orchestrator.nodes.rules.advice import RESTART_S
from tests.orchestrator.nodes.fleet import PASSED, Fleet, fatal_fault, fault


def test_a_fault_notifies_once_from_its_start_until_the_node_is_back() -> None:
    fleet = Fleet()
    fleet.report(fatal_fault())
    present = fleet.nodes["n0"]
    fleet.nodes["n0"] = replace(present, state=NodeState.UNREACHABLE)
    fleet.run_pass()
    fleet.nodes["n0"] = replace(present, id="rebooted")
    fleet.report()
    fleet.finish_check(PASSED)
    assert fleet.advice.status == "healthy"
    assert fleet.notified == ["n0"]


def test_the_next_outage_notifies_again() -> None:
    fleet = Fleet()
    fleet.report(fatal_fault())
    fleet.report()
    fleet.finish_check(PASSED)
    fleet.report(fatal_fault())
    assert fleet.notified == ["n0", "n0"]


def test_a_warning_sends_no_notification() -> None:
    fleet = Fleet()
    fleet.report(fault("warn"))
    assert fleet.notified == []


def test_a_lost_node_notifies_at_once() -> None:
    fleet = Fleet()
    fleet.nodes["n0"] = replace(fleet.nodes["n0"], state=NodeState.UNREACHABLE)
    fleet.run_pass()
    assert fleet.notified == ["n0"]


def test_a_node_that_was_shut_down_gets_time_to_return() -> None:
    fleet = Fleet()
    fleet.nodes["n0"] = replace(fleet.nodes["n0"], state=NodeState.UNREACHABLE, shuts_down=True)
    fleet.run_pass()
    assert fleet.notified == []
    fleet.run_pass(RESTART_S)
    assert fleet.notified == ["n0"]
