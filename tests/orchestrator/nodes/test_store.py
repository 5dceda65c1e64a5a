"""Node rules over both databases: servers that die or lose the lease, and people who get in between."""

import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import Engine, update

from orchestrator.database.leases import take_lease
from orchestrator.database.tables import NODES
from orchestrator.errors import LeaseLost, VersionConflictError
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node
from orchestrator.nodes.service.node_pass import MAX_CALLS, NodePass
from orchestrator.nodes.service.nodes import NodeService
from orchestrator.nodes.store import SqlNodes
from orchestrator.scheduling.rules.queue import decide_queue
from orchestrator.storage.checks import SharedStorageCheck
from tests.orchestrator.database.values import new_job, submitted
from tests.orchestrator.make import ANN, job, node
from tests.orchestrator.nodes.fleet import PASSED, failure, fault
from tests.simulation.clock import SimClock, at_once
from workers.contract.health import CheckLevel, CheckResult, HealthReport, Usage
from workers.contract.messages import FailureClass


class NodeControlPlane:
    """A control plane whose nodes and monitors are simulated. Like a real monitor, these latch a fault in the server's memory."""

    def __init__(self, engine: Engine, size: int = 3, gpus: int = 0) -> None:
        self.engine, self.store, self.clock, self.sick = engine, SqlNodes(engine), SimClock(), set[str]()
        self.listed = tuple(node(f"n{n}", gpus=gpus) for n in range(size))
        self.service = NodeService(self.store, self, self.clock, threading.Event()).acting_for(ANN)
        self.during_pass: Any = lambda: None
        self.restart()

    def restart(self, submit: Any = at_once) -> None:
        self.server = NodePass(SqlNodes(self.engine), self, self.clock, threading.Event(), submit)

    def run_pass(self) -> ClusterView:
        self.clock.at += 1
        return self.server.run(ClusterView((), {}, {}, self.listed), 0)

    def nodes(self) -> tuple[Node, ...]:
        return self.listed

    def reports(self, memories: Mapping[str, str], orders: object) -> dict[str, HealthReport]:
        self.during_pass()
        sick, healthy = HealthReport((fault(),), "latched", 0), HealthReport((), "", 0, Usage(cpu_percent=50))
        return {n.name: sick if n.name in self.sick or n.name in memories else healthy for n in self.listed}

    def clear(self, node: str) -> HealthReport:
        return HealthReport((), "", 0)

    def check(self, node: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        return PASSED

    def check_network(self, nodes: Sequence[str], partners: Sequence[str]) -> dict[str, CheckResult]:
        return dict.fromkeys(nodes, replace(PASSED[0], name="network"))


def test_the_server_may_die_after_any_pass(engine: Engine) -> None:
    plane = NodeControlPlane(engine)
    plane.run_pass()
    plane.run_pass()
    for dies_after in range(6):
        plane.sick = {"n0"}
        for number in range(7):
            if number == 2:
                assert plane.service.clear("n0", "rebooted").record.desired == "draining"
            plane.run_pass()
            plane.sick = set()
            if number == dies_after:
                plane.restart()
        story = [event.reason for event in plane.store.history("n0", 100)][1 + 6 * dies_after :]
        assert story == ["ConditionBegan", "NodeDraining", "Cleared", "ConditionEnded", "CheckEnded", "NodeUncordoned"]
    assert [result.name for result in plane.store.records()["n0"].last_check.results] == ["memory", "network"]
    assert plane.store.usage(["n1"]) == {"n1": Usage(cpu_percent=50)}


def test_a_server_that_lost_the_lease_saves_and_starts_nothing(engine: Engine) -> None:
    plane = NodeControlPlane(engine)
    plane.restart(submit=lambda call: pytest.fail("it started a check"))
    take_lease(engine, "cluster")
    with pytest.raises(LeaseLost):
        plane.run_pass()
    assert plane.store.records() == {}


@pytest.mark.parametrize("known", [False, True])
def test_a_cordon_during_a_pass_is_kept(engine: Engine, known: bool) -> None:
    plane = NodeControlPlane(engine)
    if known:
        plane.run_pass()
    plane.during_pass = lambda: plane.service.cordon("n1", "new fan")
    with pytest.raises(VersionConflictError):
        plane.run_pass()
    assert [n.desired for n in plane.run_pass().nodes] == ["schedulable", "cordoned", "schedulable"]


def test_the_breaker_stays_until_a_person_resets_it(engine: Engine) -> None:
    plane = NodeControlPlane(engine, 6)
    plane.sick = {"n0", "n1", "n2", "n3"}
    plane.run_pass()
    plane.restart()
    assert [n.desired for n in plane.run_pass().nodes].count("draining") == 3
    assert "circuit breaker" in plane.service.node("n3").advice.next_step
    plane.service.reset_breaker("they are really broken")
    assert ([n.desired for n in plane.run_pass().nodes].count("draining"), plane.store.alarms().breaker_since) == (4, None)
    assert [(e.reason, e.actor) for e in plane.store.history(None, 9)] == [("BreakerTripped", "keepstep"), ("BreakerReset", "ann")]


def test_checks_that_hang_are_few_and_hold_jobs_up_only_briefly(engine: Engine) -> None:
    plane, started = NodeControlPlane(engine, 20, gpus=8), []
    plane.restart(submit=lambda call: started.append(call) or Future())
    (answer,) = decide_queue(plane.run_pass(), [job()], 0).answers.values()
    assert answer.message == "waiting for the nodes' health check"
    plane.clock.at += 30
    assert (plane.run_pass().nodes_in_check, len(started)) == (frozenset(), MAX_CALLS)


def test_a_new_node_gets_no_job_unless_it_shares_the_storage(engine: Engine) -> None:
    plane = NodeControlPlane(engine, 2)
    plane.listed = (replace(plane.listed[0], head=True), replace(plane.listed[1], address="10.0.0.9"))
    storage = SharedStorageCheck("memory://bucket", lambda *_: "no login", is_built_in=True)
    plane.server = NodePass(plane.store, plane, plane.clock, threading.Event(), at_once, storage)
    assert plane.run_pass().nodes_in_check == {"n1"}
    assert plane.run_pass().nodes_without_storage == {"n1"}


def test_a_damaged_record_keeps_its_cordon(engine: Engine) -> None:
    plane = NodeControlPlane(engine)
    plane.service.cordon("n0", "new fan")
    with engine.begin() as connection:
        connection.execute(update(NODES).values(record="{"))
    assert plane.run_pass().nodes[0].desired == "cordoned"
    assert plane.service.uncordon("n0", "done").advice.status == "healthy"


def test_blame_that_moves_gives_one_strike(engine: Engine, store: SqlStore) -> None:
    plane, saved = NodeControlPlane(engine), store.add_job(new_job(0), submitted(new_job(0)), None, "")[0]
    for verdict in ({"kind": FailureClass.UNKNOWN}, {"cause": "node_lost", "blamed_node": "n1"}):
        saved = store.save_update(JobUpdate(saved, None, incidents=(failure(saved.id, at=plane.clock.at, **verdict),)), 0)
        plane.run_pass()
        plane.run_pass()
    assert {name: len(record.strikes) for name, record in plane.store.records().items()} == {"n0": 0, "n1": 1, "n2": 0}


def test_all_workers_of_a_machine_are_stored_and_listed(engine: Engine) -> None:
    plane = NodeControlPlane(engine)
    plane.listed = tuple(replace(node(node_id, cpus=cpus), name="gpu-1") for node_id, cpus in (("a", 2), ("b", 6), ("api", 0)))
    plane.run_pass()
    assert plane.service.cordon("a", "new fan").record.seen.id == "a"
    assert [(view.record.seen.cpus, view.advice.status) for view in plane.service.nodes()] == [(2, "cordoned"), (6, "cordoned")]
    assert [worker.id for worker in SqlNodes(engine).records()["gpu-1"].workers] == ["a", "b"]


def test_the_local_node_is_not_lost_when_the_cluster_opens(engine: Engine) -> None:
    plane = NodeControlPlane(engine)
    plane.listed = tuple(replace(one, address="127.0.0.1") for one in (node("head", cpus=0, head=True), node("local-1")))
    plane.run_pass()
    plane.listed = (replace(node("head", cpus=0, head=True), id="new"), node("gpu-1"))
    plane.run_pass()
    assert [view.record.name for view in plane.service.nodes()] == ["gpu-1"]
