"""A node that stops after SIGTERM gets no jobs meanwhile, and no blame afterwards."""

from dataclasses import replace

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.rules.availability import apply_cordons, name_closed_nodes
from orchestrator.scheduling.model import SchedulerConfig, WaitExplanation
from orchestrator.scheduling.rules.requests import build_waiting_request
from tests.orchestrator.make import NOW, job, node
from tests.orchestrator.nodes.fleet import Fleet


@pytest.mark.parametrize("seen", [(), (NodeState.READY,), (NodeState.UNREACHABLE,), tuple(NodeState)])
def test_restarts_are_not_losses_whatever_the_server_sees_of_them(seen: tuple[NodeState, ...]) -> None:
    fleet = Fleet()
    for start in range(4):
        old = fleet.nodes["n0"]
        for state in seen:
            fleet.nodes["n0"] = replace(old, state=state, shuts_down=True)
            fleet.run_pass()
            assert (fleet.advice.status, fleet.run_pass().changes) == ("drained", [])
        fleet.nodes["n0"] = replace(old, id=f"start{start}", stopped_ids=(old.id,))
        fleet.run_pass()
    assert fleet.reasons == ["NodeShutdown", "NodeJoined"] * 4
    assert (fleet.advice.status, fleet.n0.losses, fleet.n0.conditions, fleet.notified) == ("healthy", (), [], [])
    fleet.nodes["n0"] = replace(fleet.nodes["n0"], state=NodeState.UNREACHABLE)
    fleet.run_pass()
    assert fleet.reasons[-1] == "NodeLost"


@pytest.mark.parametrize(("stops", "draining"), [("a", ["a"]), ("head", ["head", "a", "b"])])
def test_only_the_head_drains_other_nodes(stops: str, draining: list[str]) -> None:
    nodes = tuple(replace(node(one), name="machine", head=one == "head", shuts_down=one == stops) for one in ("head", "a", "b"))
    assert [
        one.id for one in apply_cordons(ClusterView((), {}, {}, nodes), {}, NOW).nodes if one.desired is DesiredNodeState.DRAINING
    ] == draining


@pytest.mark.parametrize(("stops", "who"), [("a", "node a"), ("head", "the cluster's head")])
def test_a_waiting_job_names_the_shutdown(stops: str, who: str) -> None:
    nodes = tuple(replace(node(one), name=one, head=one == "head", shuts_down=one == stops) for one in ("head", "a", "b"))
    world, waiting = apply_cordons(ClusterView((), {}, {}, nodes), {}, NOW), job()
    request = build_waiting_request(waiting, None, SchedulerConfig(), 0.0)
    answers = name_closed_nodes({waiting.id: WaitExplanation(Reason.WAITING_FOR_NODES, "no room")}, [request], world)
    assert answers[waiting.id] == WaitExplanation(Reason.WAITING_FOR_NODES, f"{who} is shutting down; no room")
