"""What running jobs learn about the fault of their node, and when that node returns."""

from __future__ import annotations

from dataclasses import replace

from orchestrator.core.model.entities import ClusterView, Wish
from orchestrator.core.nodes.availability import apply_cordons
from orchestrator.core.nodes.operator_requests import cordon_node, uncordon_node
from tests.orchestrator.core.nodes.fleet import Fleet, fatal_fault, fault
from workers.contract.health import NodeFault, find_node_fault

FATAL = NodeFault(fatal_fault().message, is_fatal=True)


def sick(fleet: Fleet) -> dict[str, NodeFault]:
    return apply_cordons(ClusterView((), {}, {}, tuple(fleet.nodes.values())), fleet.records, fleet.now).fault_by_node


def test_a_fatal_fault_reaches_jobs_despite_the_breaker() -> None:
    fleet = Fleet(4)
    for name in ("n1", "n2", "n3"):
        fleet.report(fault(), name=name)
    fleet.report(fatal_fault())
    assert fleet.cordoned == ["n0", "n1", "n2"]
    assert sick(fleet)["n0"] == FATAL


def test_a_fatal_fault_reaches_jobs_despite_a_plain_cordon() -> None:
    fleet = Fleet()
    fleet.ask(cordon_node, Wish.CORDONED)
    fleet.report(fatal_fault())
    assert sick(fleet) == {"n0": FATAL}


def test_a_drain_becomes_fatal_with_a_later_fault() -> None:
    fleet = Fleet()
    port = replace(fault(kind="InfinibandDown"), message="mlx5_0 is down", since=0)
    fleet.report(port)
    assert sick(fleet) == {"n0": NodeFault("mlx5_0 is down")}
    fleet.report(port, fatal_fault())
    assert sick(fleet) == {"n0": FATAL}


def test_a_fault_that_a_person_overruled_stops_no_job() -> None:
    fleet = Fleet()
    fleet.report(fatal_fault())
    fleet.ask(uncordon_node, True)
    assert sick(fleet) == {}


def test_a_fault_is_named_by_its_real_xid() -> None:
    ecc = fatal_fault(reason="EccUncorrected", message="a memory error", since=0)
    played = fatal_fault(drill="gpu", message="only played", since=0)
    assert find_node_fault([ecc, played, fatal_fault()]) == FATAL
