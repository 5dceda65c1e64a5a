"""Which free nodes get ready for which jobs, when that is repeated, and what the scheduler makes of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, cast

import pytest

from orchestrator.core.model.entities import ClusterView, Job, Node, NodeState, Wish
from orchestrator.core.model.resources import node_requirements
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.core.placement.node_capacity import list_node_capacities
from orchestrator.core.placement.warm_ups import MOST_PER_PROJECT, MOST_RUNNING, PAUSE_FACTOR, REFRESH_S, RETRY_S, WORKLOADS_PER_NODE
from orchestrator.core.plan import plan_jobs
from orchestrator.core.scheduling.pool import NodePool
from orchestrator.loop.warm_up_pass import LOOK_INTERVAL_S, WarmUpPass
from tests.orchestrator.make import NOW, ROOTS, attempt, job, node, seen, spec
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace, NodeReport
from workers.contract.secrets import Secrets


def training(name: str = "a", script: str = "", resources: dict[str, Any] | None = None, **changes: Any) -> Job:
    given = spec(framework="pytorch", command=["python", f"{script or name}.py"], resources=resources or {})
    return job(JobState.RUNNING, name, **{"spec": given, "attempt": 1, "started_at": NOW - 60} | changes)


class Cluster:
    """Implements the port WarmUps. Each job runs on a node of its name. ``started``: (job, node) of each warm-up."""

    def __init__(self, jobs: list[Job], free: list[Node]) -> None:
        attempts = {one.id: attempt(job_id=one.id, nodes=(NodePlace(0, one.id),)) for one in jobs}
        self.world = ClusterView(tuple(jobs), attempts, {}, (*(node(one.id, labels={"rack": "r1"}) for one in jobs), *free))
        self.warm_up_pass = WarmUpPass(self, ROOTS, cast(Any, None), lambda given: given, self._submit)
        self.now, self.problem = NOW, cast(str | None, None)
        self.started: list[tuple[str, str]] = []
        self.ended: list[str] = []
        self._answers: list[tuple[Future[Any], Any]] = []

    def _submit(self, call: Callable[[], Any]) -> Future[Any]:
        self._answers.append((future := Future[Any](), call()))
        return future

    def warm_up(self, spec: GroupSpec, secrets: Secrets) -> str | None:
        self.started.append((spec.job_id, spec.nodes[0].node_id))
        return self.problem

    def end_warm_up(self, node_id: str) -> None:
        self.ended.append(node_id)

    def run(self, seconds: float = 12, *, finish: bool = True) -> list[tuple[str, str]]:
        """Return the warm-ups that have started meanwhile."""
        self.started = []
        for _ in range(int(seconds / LOOK_INTERVAL_S)):
            self.now += LOOK_INTERVAL_S
            self.warm_up_pass.run(self.world, self.now)
            while finish and self._answers:
                future, answer = self._answers.pop()
                future.set_result(answer)
        return self.started

    def move(self, job_id: str, node_id: str) -> None:
        self.world.attempts[job_id] = attempt(job_id=job_id, nodes=(NodePlace(1, node_id),))


def test_a_job_gets_two_nodes_once() -> None:
    cluster = Cluster([training()], [node("x"), node("y"), node("z")])
    assert cluster.run(100) == [("a", "x"), ("a", "y")]
    assert cluster.warm_up_pass.warm_nodes == {"a": ["x", "y"]}
    cluster.now += REFRESH_S
    assert cluster.run() == [("a", "x"), ("a", "y")]


@pytest.mark.parametrize(
    ("running", "free"),
    [
        (training(started_at=NOW), node("x")),
        (training(spec=spec()), node("x")),
        (training(), node("x", wish=Wish.CORDONED)),
        (training(), node("x", state=NodeState.UNREACHABLE)),
        (training(), node("x", cpus=8, free_cpus=7)),
        (training(resources={"gpus_per_node": 1}), node("x")),
        (training(resources={"node_labels": {"pool": "spot"}}), node("x")),
        (training(resources={"same_label": "rack"}), node("x", labels={"rack": "r2"})),
    ],
)
def test_nothing_is_warmed_in_vain(running: Job, free: Node) -> None:
    assert Cluster([running], [free]).run() == []


@pytest.mark.parametrize("changes", [{"nodes_in_check": frozenset("x")}, {"barred_nodes_by_project": {"default": {"x"}}}])
def test_a_doubtful_node_is_left_out(changes: dict[str, Any]) -> None:
    cluster = Cluster([training()], [node("x"), node("y")])
    cluster.world = replace(cluster.world, **changes)
    assert cluster.run() == [("a", "y")]


def test_equal_jobs_share_a_warm_up_within_their_project() -> None:
    cluster = Cluster([training("a"), training("b", "a"), training("c", "a", project="other")], [node("x")])
    assert cluster.run() == [("a", "x"), ("c", "x")]
    assert cluster.warm_up_pass.warm_nodes == {name: ["x"] for name in "abc"}


def test_jobs_that_compete_for_one_node_do_not_evict_each_other() -> None:
    cluster = Cluster([training(name) for name in "abcde"], [node("x")])
    assert cluster.run(200) == [("a", "x"), ("b", "x")]
    cluster.world = replace(cluster.world, jobs=cluster.world.jobs[1:])
    assert cluster.run(200) == [("c", "x")]


def test_few_run_at_once_and_each_job_gets_a_node_before_any_gets_two() -> None:
    cluster = Cluster([training(f"j{number}") for number in range(20)], [node(f"n{number}") for number in range(10)])
    first = cluster.run(finish=False)
    assert len(first) == MOST_PER_PROJECT
    jobs, nodes = zip(*first, *cluster.run(60), strict=True)
    assert len(set(jobs)) == 20
    assert set(Counter(nodes).values()) == {WORKLOADS_PER_NODE}


@pytest.mark.parametrize(("arriving", "ended"), [("a", set()), ("other", {"x"})])
def test_a_warm_up_gives_way_to_another_job_and_is_repeated_later(arriving: str, ended: set[str]) -> None:
    cluster = Cluster([training()], [node("x")])
    assert cluster.run(finish=False) == [("a", "x")]
    cluster.move(arriving, "x")
    cluster.run()
    assert set(cluster.ended) == ended
    assert "x" not in cluster.warm_up_pass.warm_nodes.get("a", ())
    cluster.move(arriving, "a")
    assert cluster.run() == [("a", "x")]


def test_failures_are_repeated_ever_more_rarely() -> None:
    cluster = Cluster([training()], [node("x")])
    cluster.problem = "the disk is full"
    assert (len(cluster.run(10 * RETRY_S)), cluster.warm_up_pass.warm_nodes) == (4, {})


def test_a_project_whose_warm_ups_hang_holds_up_no_other() -> None:
    jobs = [training(f"{project}{number}", project=project) for project in "abcde" for number in range(9)]
    started = Cluster(jobs, [node(f"n{number}") for number in range(30)]).run(finish=False)
    assert len(started) == MOST_RUNNING
    assert Counter(job_id[0] for job_id, _ in started) == dict.fromkeys("abcd", MOST_PER_PROJECT)


def hang_for_an_hour() -> Cluster:
    cluster = Cluster([training()], [node("x")])
    cluster.problem = "unfinished"
    cluster.run(finish=False)
    cluster.now += 3600
    return cluster


def test_a_warm_up_that_hangs_leaves_its_node_alone_most_of_the_time() -> None:
    cluster = hang_for_an_hour()
    cluster.run()
    cluster.now += (PAUSE_FACTOR - 1) * 3600
    assert cluster.run() == []
    cluster.now += 2 * 3600
    assert cluster.run() == [("a", "x")]


def test_a_warm_up_gives_way_to_a_health_check_and_is_repeated_soon() -> None:
    cluster = hang_for_an_hour()
    cluster.world = replace(cluster.world, nodes_in_check=frozenset("x"))
    assert (cluster.run(2 * RETRY_S), cluster.ended) == ([], ["x"])
    cluster.world = replace(cluster.world, nodes_in_check=frozenset())
    assert cluster.run() == [("a", "x")]


@pytest.mark.parametrize("is_relaunch", [False, True])
@pytest.mark.parametrize("warm", ["x", "y"])
def test_the_warm_node_takes_over(warm: str, is_relaunch: bool) -> None:
    lost = job(JobState.PENDING if is_relaunch else JobState.RUNNING, attempt=1)
    report = NodeReport(frozenset({0}), 1, missing=1, wanted=1, gone=frozenset({0}))
    last = attempt(AttemptState.ENDED if is_relaunch else AttemptState.ACTIVE, report_version=5)
    groups = {} if is_relaunch else {(lost.id, 1): seen(nodes=report)}
    (step,) = plan_jobs(
        ClusterView((lost,), {lost.id: last}, groups, (node("x"), node("y")), warm_nodes={lost.id: [warm]}), NOW, ROOTS
    ).updates
    assert step.attempt is not None
    assert step.attempt.nodes[-1].node_id == warm


@pytest.mark.parametrize("rule", [{"avoided": ["x"]}, {"machines": ["x"]}])
def test_safety_comes_before_warmth(rule: dict[str, Any]) -> None:
    pool = NodePool(list_node_capacities([node("x"), node("y"), replace(node("z"), name="x")], (), {}))
    assert pool.take(node_requirements(spec().resources), 1, warm=["x"], **rule) == ["y"]
