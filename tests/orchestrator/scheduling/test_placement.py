"""Gang placement: who starts where, and why the others wait."""

from typing import Any

import pytest

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState
from orchestrator.nodes.model.node import Node, NodeSelector, NodeState
from orchestrator.scheduling.model import CPUS, JobPlacement, NodeRequirements, WaitExplanation, describe_capacity
from orchestrator.scheduling.model import make_capacity as amounts
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from orchestrator.scheduling.rules.requests import find_suspect_nodes, list_node_capacities
from tests.orchestrator.decisions import schedule_on
from tests.orchestrator.make import NOW, attempt, group_view, job, node, spec
from workers.contract.messages import FailureClass, Incident, NodePlace, Outcome


def queued_job(name: str, nodes: int = 1, cpus: float = 1, gpus: int = 0, memory_gb: float = 1, **changes: Any) -> Job:
    resources = {"nodes": nodes, "cpus_per_node": cpus, "gpus_per_node": gpus, "memory_gb": memory_gb}
    return job(
        id=name,
        spec=spec(resources=resources, priority=changes.pop("priority", 50), preemptible=changes.pop("preemptible", "auto")),
        **changes,
    )


def free_node(id: str, cpus: float, gpus: int = 0, free: float | None = None) -> NodeCapacity:
    return NodeCapacity(id, amounts(cpus, gpus, 8), amounts(cpus if free is None else free, gpus, 8))


def placements(jobs: list[Job], nodes: list[NodeCapacity] | None) -> dict[str, Any]:
    answers = schedule_on(jobs, nodes)
    return {name: [n.node_id for n in a.nodes] if isinstance(a, JobPlacement) else str(a.reason) for name, a in answers.items()}


TENTHS = [queued_job(c, cpus=0.1, memory_gb=0.1) for c in "abcdefghij"]
HALF_FREE = free_node("n1", 4, free=2)
ONE_NODE, TWO_NODES = [free_node("n1", 2)], [free_node("n1", 2), free_node("n2", 4)]
NO_ROOM, NO_NODES = "WaitingForRoom", "WaitingForNodes"
CASES: list[tuple[str, list[Job], list[NodeCapacity] | None, dict[str, Any]]] = [
    ("fits", [queued_job("a")], ONE_NODE, {"a": ["n1"]}),
    ("one bundle per node, never two on one", [queued_job("a", nodes=2)], ONE_NODE, {"a": NO_NODES}),
    ("all nodes or none", [queued_job("a", nodes=2, cpus=3)], TWO_NODES, {"a": NO_NODES}),
    ("best fit", [queued_job("a", cpus=2)], TWO_NODES, {"a": ["n1"]}),
    ("best fit leaves GPUs alone", [queued_job("a")], [free_node("n1", 2, gpus=4), free_node("n2", 9)], {"a": ["n2"]}),
    ("ties by id", [queued_job("a")], [free_node("n2", 2), free_node("n1", 2)], {"a": ["n1"]}),
    ("a placed job uses up capacity", [queued_job("a", cpus=2), queued_job("b", cpus=1)], ONE_NODE, {"a": ["n1"], "b": NO_ROOM}),
    ("the oldest first",
     [queued_job("a", cpus=2, created_at=NOW), queued_job("b", cpus=2, created_at=NOW - 1)], ONE_NODE, {"a": NO_ROOM, "b": ["n1"]}),
    ("priority before age",
     [queued_job("a", cpus=2, priority=51), queued_job("b", cpus=2, created_at=0.0)], ONE_NODE, {"a": ["n1"], "b": NO_ROOM}),
    ("a small one may not take reserved room", [queued_job("a", cpus=4), queued_job("b")], [HALF_FREE], {"a": NO_ROOM, "b": NO_ROOM}),
    ("a small job takes a node that the large one cannot use",
     [queued_job("a", cpus=4), queued_job("b")], [HALF_FREE, free_node("n2", 2)], {"a": NO_ROOM, "b": ["n2"]}),
    ("one that never fits blocks no other job", [queued_job("a", gpus=1), queued_job("b")], ONE_NODE, {"a": NO_NODES, "b": ["n1"]}),
    ("no node at all", [queued_job("a")], [], {"a": NO_NODES}),
    ("Ray does not answer", [queued_job("a")], None, {"a": "Unreachable"}),
    ("fractions of a core add up", TENTHS, [free_node("n1", 1)], {c: ["n1"] for c in "abcdefghij"}),
]  # fmt: skip


@pytest.mark.parametrize(("jobs", "nodes", "expected"), [row[1:] for row in CASES], ids=[row[0] for row in CASES])
def test_who_starts(jobs: list[Job], nodes: list[NodeCapacity] | None, expected: dict[str, Any]) -> None:
    assert placements(jobs, nodes) == expected


def test_a_waiting_job_says_what_it_needs_and_what_the_nodes_have() -> None:
    jobs = [queued_job("a", cpus=2, created_at=1.0), queued_job("b", nodes=2, cpus=2, memory_gb=2)]
    answers = schedule_on(jobs, [free_node("n1", 2), free_node("n2", 2)])
    assert answers["b"] == WaitExplanation(
        "WaitingForRoom", "needs 2 nodes, each with 2 CPUs and 2 GiB of memory; only 1 node has enough free"
    )
    answers = schedule_on([queued_job("a", cpus=9)], TWO_NODES)
    assert "; no node is large enough, even when idle; the largest has 4 CPUs and 8 GiB of memory" in answers["a"].message
    assert "; only 2 nodes are ready" in schedule_on([queued_job("a", nodes=3)], TWO_NODES)["a"].message


def test_too_little_memory_never_looks_like_enough() -> None:
    need = amounts(1, 2, 6.28)
    assert describe_capacity(need, need) == "1 CPU, 2 GPUs and 6.28 GiB of memory"
    assert describe_capacity(amounts(2, 0, 6.277), need) == "2 CPUs, 0 GPUs and 6.2 GiB of memory"


def test_a_head_without_cores_gets_no_jobs() -> None:
    assert [found.id for found in list_node_capacities([node("head", cpus=0), node("n1")], [], {})] == ["n1"]


@pytest.mark.parametrize(
    ("avoided", "count", "placed"),
    [
        ((), 1, ["n1"]),
        (("n1",), 1, ["n2"]),
        (("n1", "n2", "n3"), 1, ["n1"]),  # all are suspect: better than waiting forever
        (("n1",), 3, ["n2", "n3", "n1"]),
        (("other",), 1, ["n1"]),
    ],
)
def test_a_retry_goes_elsewhere(avoided: tuple[str, ...], count: int, placed: list[str]) -> None:
    answer = schedule_on([queued_job("a", nodes=count)], [free_node(n, 2) for n in ("n1", "n2", "n3")], avoided)["a"]
    assert isinstance(answer, JobPlacement)
    assert [place.node_id for place in answer.nodes] == placed


LOST = {"state": AttemptState.ENDED, "outcome": Outcome.LOST, "nodes": (NodePlace(0, "n1"), NodePlace(1, "n2"))}


@pytest.mark.parametrize(
    ("of_attempt", "blamed", "expected"),
    [
        (None, None, set()),
        (LOST, None, {"n1", "n2"}),  # it never trained, and the cause is unknown
        (LOST, "n2", {"n2"}),
        (LOST | {"started_at": NOW - 9}, "n2", {"n2"}),
        (LOST | {"started_at": NOW - 9}, None, set()),  # it trained there
        (LOST | {"outcome": Outcome.STOPPED}, "n2", set()),
    ],
)
def test_which_nodes_are_suspect(of_attempt: dict[str, Any] | None, blamed: str | None, expected: set[str]) -> None:
    incident = Incident("job-aaaaaaaaaaaa", 1, 0, NOW, "node_lost", FailureClass.INFRASTRUCTURE, "", "relaunch", blamed_node=blamed)
    known = job(open_incidents=(incident,) if blamed else ())
    assert find_suspect_nodes(known, None if of_attempt is None else attempt(**of_attempt)) == expected


KEY = ("job-aaaaaaaaaaaa", 1)
FREE: list[tuple[str, Node, dict[str, Any], bool, float | None]] = [
    ("idle", node("n1"), {}, False, 2),
    ("reserved, Ray does not know yet", node("n1"), {"state": AttemptState.PLANNED}, False, 1),
    ("reserved, Ray knows", node("n1", free_cpus=1), {"state": AttemptState.ACTIVE}, True, 1),
    ("reserved, Ray knows and has strangers", node("n1", free_cpus=0.5), {"state": AttemptState.ACTIVE}, True, 0.5),
    ("an attempt that ended holds nothing", node("n1"), {"state": AttemptState.ENDED}, False, 2),
    ("an attempt that is being removed holds its cores", node("n1"), {"state": AttemptState.REMOVING}, False, 1),
    ("unreachable", node("n1", state=NodeState.UNREACHABLE), {}, False, None),
]  # fmt: skip


@pytest.mark.parametrize(("machine", "of_attempt", "known", "free"), [row[1:] for row in FREE], ids=[row[0] for row in FREE])
def test_free_capacity_counts_each_reservation_once(machine: Node, of_attempt: dict[str, Any], known: bool, free: float | None) -> None:
    attempts = [attempt(**of_attempt)] if of_attempt else []
    found = list_node_capacities([machine], attempts, {KEY: group_view()} if known else {})
    assert [r.free[CPUS] for r in found] == ([] if free is None else [free])


def test_far_back_in_the_queue_a_start_changes_few_messages() -> None:
    jobs = [queued_job(f"j{number:03}", cpus=9, created_at=float(number)) for number in range(250)]
    before, after = schedule_on(jobs, TWO_NODES), schedule_on(jobs[1:], TWO_NODES)
    assert "position 100 in the queue" in before["j099"].message
    assert before["j249"].message.endswith("at least 200 jobs are ahead of it in the queue")
    assert [job.id for job in jobs[101:] if before[job.id] != after[job.id]] == ["j200"]


@pytest.mark.parametrize(
    ("count", "options", "chosen"),
    [
        (2, {}, "a1 b1"),
        (4, {}, "a1 b1 a2 b2"),
        (1, {"machines": ("a", "a", "b")}, "b1"),
        (2, {"avoided": ("a1",)}, "a2 b1"),
    ],
)
def test_a_job_spreads_over_machines(count: int, options: dict[str, Any], chosen: str) -> None:
    pool = NodePool([NodeCapacity(node_id, {CPUS: 1}, {CPUS: 1}, node_id[0]) for node_id in ("a1", "a2", "a3", "b1", "b2")])
    assert pool.take(NodeRequirements(((CPUS, 1),), NodeSelector()), count, **options) == chosen.split()
