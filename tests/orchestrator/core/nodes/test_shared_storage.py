"""A node that lacks the storage gets no job and no blame. The proofs are real; each node sees the storage at a path of its own."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.adapters.storage import node_proofs
from orchestrator.adapters.storage.location_check import MARKERS_FOLDER
from orchestrator.core.model.entities import ClusterView
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.core.nodes.availability import apply_cordons
from orchestrator.core.nodes.shared_storage import StorageProof, proof_trigger
from orchestrator.core.placement.queue import decide_queue
from orchestrator.core.plan import plan_jobs
from tests.orchestrator.core.nodes.fleet import Fleet, failure
from tests.orchestrator.make import ABSENT, NOW, ROOTS, attempt, job, node, spec
from workers.contract.messages import Failure, FailureClass, Outcome
from workers.health.storage_proof import respond


class Cluster:
    def __init__(self, url: str, **mounts: str) -> None:
        self.fleet, self.mounts, self.proofs = Fleet(4), mounts, dict[str, StorageProof]()
        self.source = node_proofs.NodeProofs(url, lambda name, url, nonce: respond(mounts.get(name, url), nonce), False, lambda: None)
        self.look()

    def look(self) -> None:
        fleet = self.fleet
        occasions = {name: proof_trigger(fleet.records[name], fleet.reports[name]) for name in fleet.nodes}
        self.proofs = self.source.proofs([*fleet.nodes.values()], occasions)
        fleet.look(0, proofs=self.proofs)

    def until(self, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + 60
        while not (holds() and all(proof.status for proof in self.proofs.values())):
            assert time.monotonic() < deadline, self.proofs
            time.sleep(0.005)
            self.look()

    @property
    def obstacle(self) -> str:
        """Why a job for all nodes waits; empty: it is placed."""
        world = apply_cordons(
            ClusterView((), {}, {}, (*self.fleet.nodes.values(),)), self.fleet.records, self.fleet.now, proofs=self.proofs
        )
        return getattr(decide_queue(world, [job(id="a", spec=spec(resources={"nodes": 4}))], NOW).answers["a"], "message", "")


@pytest.fixture
def url(tmp_path: Path) -> str:
    (tmp_path / MARKERS_FOLDER).mkdir()
    return str(tmp_path)


def test_new_nodes_get_jobs_once_they_share_the_storage(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_proofs, "RETRY_DELAYS_S", (0.05,))
    cluster = Cluster(url, n0="/missing", n1="/missing", n2="/missing")
    fleet = cluster.fleet
    assert "in a health check" in cluster.obstacle
    cluster.until(lambda: cluster.obstacle.startswith("nodes n0, n1, n2 are left out, because the storage is not shared"))
    assert (fleet.cordoned, fleet.alarms.breaker_since, fleet.advice.status) == ([], None, "warning")
    assert fleet.advice.why.startswith(f"The storage {url} is not shared")
    cluster.mounts.clear()
    cluster.until(lambda: not cluster.obstacle)
    assert (fleet.advice.status, fleet.reasons) == ("healthy", ["ConditionBegan"] * 3 + ["ConditionEnded"] * 3)


@pytest.mark.parametrize("noticed_by", ["monitor", "job"])
def test_a_lost_mount_leaves_no_strike(url: str, noticed_by: str) -> None:
    cluster = Cluster(url)
    fleet = cluster.fleet
    cluster.until(lambda: not cluster.obstacle)
    cluster.mounts["n0"] = "/missing"
    if noticed_by == "monitor":
        fleet.reports["n0"] = replace(fleet.reports["n0"], storage_mount="another")
    else:
        fleet.incidents.append(failure(cause="cannot_start"))
    cluster.until(lambda: fleet.n0.lacks_storage)
    fleet.incidents += [failure(name, cause="cannot_start") for name in "bcd"]
    cluster.look()
    assert (fleet.n0.strikes, fleet.n0.suspicion, fleet.cordoned) == ((), None, [])


@pytest.mark.parametrize("storage", ["{}/outage", "{}", "memory://bucket"], ids=["outage", "server's bare mount point", "jobs' own login"])
def test_what_all_nodes_lack_keeps_none_out(tmp_path: Path, storage: str) -> None:
    cluster = Cluster(storage.format(tmp_path), **{f"n{n}": "/missing" for n in range(4)})
    cluster.until(lambda: not cluster.obstacle)
    assert ([c.type for c in cluster.fleet.n0.conditions], cluster.fleet.events) == (["StorageUnverified"], [])


def test_a_node_needs_the_bucket_if_others_have_it() -> None:
    cluster = Cluster("memory://bucket", n0="memory://another")
    cluster.until(lambda: cluster.obstacle.startswith("node n0 is left out"))


def test_a_new_server_and_a_single_machine_delay_no_job(url: str) -> None:
    cluster = Cluster(url)
    cluster.until(lambda: not cluster.obstacle)
    cluster.proofs = dict.fromkeys(cluster.proofs, StorageProof())
    cluster.fleet.look(proofs=cluster.proofs)
    assert not cluster.obstacle
    built_in = node_proofs.NodeProofs(url, lambda _, url, nonce: respond(url, nonce), True, lambda: None)
    assert built_in.proofs([node("head", head=True), node("n0")], {}) == {}


@pytest.mark.parametrize(("lacking", "charged"), [("n1", 1), ("n2", 2)])
def test_a_start_that_failed_for_the_storage_costs_no_budget(lacking: str, charged: int) -> None:
    paid = tuple(Failure(at=at, kind=FailureClass.INFRASTRUCTURE, cause="cannot_start", signature="", step=None) for at in (NOW - 90, NOW))
    lost = job(JobState.RECOVERING, attempt=1, failures=paid, stalled=2)
    ended, key = attempt(AttemptState.REMOVING, outcome=Outcome.LOST, reason=Reason.CANNOT_START), (lost.id, 1)
    world = ClusterView((lost,), {lost.id: ended}, {key: ABSENT}, (), frozenset({key}), nodes_without_storage=frozenset({lacking}))
    (step,) = plan_jobs(world, NOW, ROOTS).updates
    assert (step.job.state, len(step.job.failures), step.job.stalled) == (JobState.PENDING, charged, charged)


def test_it_is_an_alarm_if_no_node_has_the_storage(url: str) -> None:
    cluster = Cluster(url, **{f"n{n}": "/missing" for n in range(4)})
    cluster.until(lambda: True)
    assert cluster.fleet.reasons[-1] == "NoNodeLeft"


def test_a_node_without_the_bucket_is_not_excused_for_answering_first() -> None:
    may_answer, answered = threading.Event(), threading.Semaphore(0)

    def ask(name: str, url: str, nonce: str) -> str | None:
        return respond(url, nonce) if name == "slow" and may_answer.wait(60) else "no login"

    source, nodes = node_proofs.NodeProofs("memory://bucket", ask, False, answered.release), [node("fast"), node("slow")]
    source.proofs(nodes, {})
    for status in (None, "failed"):
        assert answered.acquire(timeout=60)
        assert source.proofs(nodes, {})["fast"].status == status
        may_answer.set()
