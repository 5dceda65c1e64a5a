"""Which node keeps the copy of a job on one node, when the copy leaves, and what the job then says."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from orchestrator.core.actions import GrantNodes, JobUpdate
from orchestrator.core.insights.work_at_risk import describe_copy, estimate_work_at_risk
from orchestrator.core.model.entities import ClusterView, Node, NodeState, Wish
from orchestrator.core.model.pace import JobPace, SnapshotLag
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.placement.copy_holders import MOST_COPIES, MOST_SEARCHES
from orchestrator.core.plan import plan_jobs
from tests.orchestrator.decisions import running
from tests.orchestrator.make import NOW, ROOTS, SILENT, attempt, job, node, seen, spec
from workers.contract.messages import GroupPhase, NodePlace, NodeReport

GIB = 2**30
LOST = {"gone": frozenset({0}), "missing": 1, "wanted": 1, "last_state_on": "a"}


class Cluster:
    """The jobs "0", "1" and so on train on the node "own". Each has 2 GiB, and wants a copy of 1 GiB."""

    def __init__(self, *others: Node, jobs: int = 1, labels: dict[str, str] | None = None, **facts: Any) -> None:
        ids, given = [str(number) for number in range(jobs)], spec(resources={"node_labels": labels or {}})
        trained = tuple(running(id=one, spec=given, step=40, checkpoint_step=30, pace=JobPace(behind=SnapshotLag(0, 1))) for one in ids)
        attempts = {one: attempt(job_id=one, nodes=(NodePlace(0, "own", "own", "r1"),), report_version=5) for one in ids}
        self.world = ClusterView(trained, attempts, {}, (node("own", cpus=1), *others), **facts)
        self.reports = dict.fromkeys(ids, NodeReport(frozenset({0}), 1, lineup=frozenset({0}), copy_bytes=GIB))
        self.now = NOW

    def run(self, **reported: Any) -> JobUpdate:
        """Make one pass, in which the first job has ``reported`` this. Return its step."""
        self.reports["0"] = replace(self.reports["0"], **reported)
        views = {(one, 1): seen(GroupPhase.RECOVERING if r.gone else GroupPhase.RUNNING, nodes=r) for one, r in self.reports.items()}
        self.now += 1
        decided = plan_jobs(replace(self.world, groups={("new", 1): SILENT} | views), self.now, ROOTS)
        assert not decided.broken
        attempts = {step.job.id: step.attempt for step in decided.updates if step.attempt}
        self.world = replace(self.world, jobs=tuple(step.job for step in decided.updates), attempts=attempts)
        for step in decided.updates:
            for grant in (action.grant for action in step.actions if isinstance(action, GrantNodes)):
                self.reports[step.job.id] = replace(self.reports[step.job.id], copy_holder=grant.copy_holder)
        return decided.updates[0]

    def change(self, name: str, **facts: Any) -> None:
        self.world = replace(self.world, nodes=tuple(replace(one, **facts) if one.id == name else one for one in self.world.nodes))

    def submit(self, memory_gb: float) -> None:
        self.world = replace(self.world, jobs=(*self.world.jobs, job(id="new", spec=spec(resources={"memory_gb": memory_gb}))))

    @property
    def holders(self) -> list[str | None]:
        """As the coordinators have heard."""
        return [report.copy_holder and report.copy_holder.node_id for report in self.reports.values()]


@pytest.mark.parametrize(
    ("cluster", "said"),
    [
        (Cluster(node("a", free_cpus=0)), "on node a, in 1.1 GiB"),
        (Cluster(node("a", free_cpus=0), node("b")), "on node b"),
        (Cluster(node("a", labels={"rack": "r1"}), node("b", free_cpus=0, labels={"rack": "r2"})), "on node b"),
        (Cluster(node("a"), node("b", labels={"zone": "eu"}), labels={"zone": "eu"}), "on node b"),
        (Cluster(node("a"), labels={"zone": "eu"}), "with the job's node_labels takes jobs"),
        (Cluster(), "No other machine takes jobs"),
        (Cluster(replace(node("a"), name="own")), "No other machine takes jobs"),
        (Cluster(node("a", cpus=0), node("b", wish=Wish.CORDONED)), "No other machine takes jobs"),
        (
            Cluster(node("a"), node("b"), nodes_in_check=frozenset("a"), barred_nodes_by_project={"default": {"b"}}),
            "No other machine takes jobs",
        ),
        (Cluster(node("a", free_memory_gb=1)), "has room for a copy of 1.1 GiB"),
        (Cluster(node("a"), memory_percent={"a": 80.0}), "has room for a copy of 1.1 GiB"),
    ],
)
def test_choice(cluster: Cluster, said: str) -> None:
    assert not cluster.run().events
    assert said in describe_copy(cluster.run().job)
    settled = cluster.run()
    assert (settled.changed, settled.actions, len(settled.attempt.nodes)) == (False, (), 1)


@pytest.mark.parametrize(("address", "warns"), [("10.0.0.1", True), ("10.0.0.2", False)])
def test_a_copy_on_the_same_machine_says_so(address: str, warns: bool) -> None:
    cluster = Cluster(replace(node("a"), address=address))
    cluster.run()
    assert ("on one machine" in describe_copy(cluster.run().job)) is warns


@pytest.mark.parametrize(("failed", "said"), [("abc", "tries again later"), ("ab", "on node"), ("xyz", "on node")])
def test_a_job_that_fails_everywhere_does_not_try_each_node(failed: str, said: str) -> None:
    cluster = Cluster(*map(node, "abcd"))
    cluster.run(failed_holders=frozenset(failed))
    assert said in describe_copy(cluster.run().job)


@pytest.mark.parametrize(
    ("change", "reported", "why"),
    [
        ({"state": NodeState.UNREACHABLE}, {}, "has left the cluster"),
        ({"wish": Wish.CORDONED}, {}, "is cordoned"),
        ({"wish": Wish.DRAINING}, {}, "is being drained"),
        ({"free_memory_gb": 1}, {}, "needs its memory for jobs"),
        ({}, {"failed_holders": frozenset("a")}, "was short of memory"),
    ],
)
def test_a_copy_moves_and_promises_nothing_meanwhile(change: dict[str, Any], reported: dict[str, Any], why: str) -> None:
    cluster = Cluster(node("a"), node("b"))
    cluster.run()
    cluster.change("a", free_cpus=0)  # a better node is no reason to move
    assert estimate_work_at_risk(cluster.run().job)[1].source == "peer"
    cluster.change("a", **change)
    step = cluster.run(**reported)
    assert step.events[0].message.startswith(f"node a {why}")
    assert (cluster.reports["0"].copy_holder, estimate_work_at_risk(step.job)[1].source) == (NodePlace(2, "b"), "storage")


@pytest.mark.parametrize(("memory_gb", "holders"), [(5, ["a", "a"]), (6, ["a", None]), (8, [None, None])])
def test_copies_give_way_in_the_pass_that_places_a_job(memory_gb: float, holders: list[str | None]) -> None:
    cluster = Cluster(node("a"), jobs=2)
    cluster.run()
    cluster.submit(memory_gb)
    for _ in range(2):
        cluster.run()
        assert (cluster.world.jobs[-1].state, cluster.holders) == (JobState.STARTING, holders)


def test_the_own_replacement_evicts_other_copies_and_its_own_only_after_the_restore() -> None:
    cluster = Cluster(node("a", memory_gb=3), jobs=2)
    cluster.run()
    assert cluster.holders == ["a", "a"]
    assert cluster.run(**LOST).attempt.nodes[-1] == NodePlace(2, "a")
    cluster.run()
    assert cluster.holders == ["a", None]
    step = cluster.run(gone=frozenset(), missing=0, wanted=0, last_state_on=None, lineup=frozenset({2}))
    assert "node a now runs the job itself" in step.events[-1].message


def test_a_drained_holder_is_remembered_while_it_has_the_last_state() -> None:
    cluster = Cluster(node("a", free_cpus=0))
    cluster.run()
    cluster.change("a", wish=Wish.DRAINING)
    for _ in range(2):
        site = cluster.run(**LOST).job.copy_site
        assert (site.holder, site.last_state_on) == (None, "a")
    assert cluster.run(last_state_on=None).job.copy_site.last_state_on is None


@pytest.mark.parametrize(("named", "recorded"), [("a", "a"), ("b", "b"), ("c", None)], ids=["withdrawn", "new", "never a holder"])
def test_the_last_state_is_where_the_coordinator_says(named: str, recorded: str | None) -> None:
    cluster = Cluster(node("a"), node("b", free_cpus=0), node("c", cpus=0))
    cluster.run()
    cluster.change("a", wish=Wish.DRAINING)
    cluster.run()
    assert cluster.holders == ["b"]
    assert cluster.run(**LOST | {"last_state_on": named}).job.copy_site.last_state_on == recorded


def test_a_job_cannot_name_a_holder_whose_successor_has_a_step() -> None:
    cluster = Cluster(node("a"), node("b", free_cpus=0))
    cluster.run()
    cluster.change("a", wish=Wish.DRAINING)
    for _ in range(3):
        cluster.run()
    assert cluster.run(**LOST).job.copy_site.last_state_on is None


def test_a_last_state_is_remembered_while_its_job_is_being_suspended() -> None:
    cluster = Cluster(node("a"))
    cluster.run()
    cluster.world = replace(cluster.world, jobs=(replace(cluster.world.jobs[0], desired=DesiredJobState.SUSPEND),))
    assert cluster.run().attempt.state is AttemptState.ENDING
    assert cluster.run(**LOST).job.copy_site.last_state_on == "a"


def test_a_last_state_gives_way_after_smaller_copies() -> None:
    cluster = Cluster(node("a", free_cpus=0), jobs=2)
    cluster.run(copy_bytes=2 * GIB)
    for free_gb, holders in ((3, ["a", None]), (1, [None, None])):
        cluster.change("a", free_memory_gb=free_gb)
        cluster.run(**LOST)
        assert cluster.holders == holders


@pytest.mark.parametrize(("warm", "free_gb", "replacement"), [("", 8, "b"), ("ab", 8, "b"), ("a", 8, "a"), ("", 3, "a")])
def test_the_holder_takes_over_unless_it_is_colder_or_short_of_memory(warm: str, free_gb: float, replacement: str) -> None:
    cluster = Cluster(node("a", memory_gb=2), node("b", free_memory_gb=free_gb), warm_nodes={"0": list(warm)})
    cluster.run()
    assert (cluster.run(**LOST | {"last_state_on": "b"}).attempt.nodes[-1].node_id, cluster.holders) == (replacement, ["b"])


@pytest.mark.parametrize(("copy_bytes", "said"), [(0, "none yet"), (5 * GIB, "Raise resources.memory_gb"), (2**63 - 1, "Raise")])
def test_a_job_that_wants_nothing_or_too_much_loses_its_holder_and_evicts_no_other(copy_bytes: int, said: str) -> None:
    cluster = Cluster(node("a"), jobs=2)
    cluster.run()
    assert said in describe_copy(cluster.run(copy_bytes=copy_bytes).job)
    assert cluster.holders == [None, "a"]


def test_copies_spread_up_to_a_limit() -> None:
    for jobs, counts in ((4, {"a": 2, "b": 2}), (2 * MOST_COPIES + 1, {"a": MOST_COPIES, "b": MOST_COPIES, None: 1})):
        cluster = Cluster(node("a", memory_gb=100), node("b", memory_gb=900), jobs=jobs)
        cluster.run()
        assert Counter(cluster.holders) == counts


def test_jobs_that_find_nothing_keep_no_other_from_searching() -> None:
    cluster = Cluster(node("a", free_memory_gb=0), jobs=MOST_SEARCHES + 1)
    last = str(MOST_SEARCHES)
    cluster.reports[last] = replace(cluster.reports[last], copy_bytes=1000)
    for free_gb in (0, 0, 1, 1):
        cluster.change("a", free_memory_gb=free_gb)
        cluster.run()
    assert cluster.holders == [None] * MOST_SEARCHES + ["a"]
