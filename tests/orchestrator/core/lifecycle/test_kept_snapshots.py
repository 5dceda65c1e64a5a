"""How long nodes keep the snapshots of a lost attempt, and how the job gets back to them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.core.actions import JobUpdate, RemoveGroup
from orchestrator.core.lifecycle.kept_snapshots import KEEP_S, update_snapshot_site
from orchestrator.core.model.absence import AbsenceKind
from orchestrator.core.model.claims import SchedulingStatus, SnapshotSite
from orchestrator.core.model.entities import ClusterView, Job, Node
from orchestrator.core.model.pace import JobPace, ProgressTotals
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.placement.snapshot_affinity import REJOIN_S
from orchestrator.core.plan import plan_jobs
from tests.orchestrator.make import NOW, ROOTS, absent, attempt, job, node, spec
from workers.contract.messages import Outcome

ID, OTHER = "job-aaaaaaaaaaaa", job(id="job-bbbbbbbbbbbb")
SITE = SnapshotSite(1, 0, ("d", "c"))
KEPT = replace(SITE, waits_since=NOW - 1, ready_nodes=4)
LOST = attempt(AttemptState.ENDED, outcome=Outcome.LOST, reason="GroupLost")


def owner(site: SnapshotSite | None, state: JobState = JobState.PENDING, **changes: Any) -> Job:
    return job(
        state, attempt=1, best_step=40, turn=SchedulingStatus(site=site), spec=spec(resources={"nodes": 2, "cpus_per_node": 2}), **changes
    )


def rejoined(names: str) -> tuple[Node, ...]:
    return tuple(replace(node(name), id=f"new-{name}") for name in names)


def message(jobs: tuple[Job, ...], names: str) -> str:
    return plan_jobs(ClusterView(jobs, {ID: LOST}, {}, rejoined(names)), NOW, ROOTS).updates[-1].job.message


ENDS = {
    "lost unsaved": (owner(SITE), Outcome.LOST, "CannotStart", True),
    "lost, but saved": (owner(SITE, checkpoint_step=40), Outcome.LOST, "CannotStart", False),
    "it may have trained on unseen": (owner(SITE, checkpoint_step=40), Outcome.LOST, "GroupLost", True),
    "it never took snapshots": (owner(None), Outcome.LOST, "GroupLost", False),
    "it vanished during a suspend": (owner(SITE), None, "SuspendRequested", True),
    "and may have trained on": (owner(SITE, checkpoint_step=40), None, "SuspendRequested", True),
    "suspended": (owner(SITE), Outcome.STOPPED, "SuspendRequested", False),
    "suspended before it used them": (owner(KEPT), Outcome.STOPPED, "SuspendRequested", True),
    "cancelled": (owner(KEPT, desired=DesiredJobState.CANCEL), Outcome.LOST, "GroupLost", False),
    "failed": (owner(KEPT), Outcome.FAILED, "UserError", False),
    "a newer checkpoint needs the room": (owner(KEPT), Outcome.LOST, "NoRoomForCheckpoint", False),
}


@pytest.mark.parametrize(("given", "outcome", "reason", "keeps"), ENDS.values(), ids=ENDS)
def test_which_ends_keep_snapshots(given: Job, outcome: Outcome | None, reason: str, keeps: bool) -> None:
    step = JobUpdate(given, attempt(AttemptState.REMOVING, outcome=outcome, reason=reason), actions=(RemoveGroup(ID, 1),))
    assert update_snapshot_site(step, (), NOW).actions == (RemoveGroup(ID, 1, keeps),)


@pytest.mark.parametrize(("names", "expires"), [("abcd", True), ("ab", False), ("abcde", False)], ids=["unused", "away", "just back"])
def test_they_expire_only_if_they_are_in_the_way(names: str, expires: bool) -> None:
    step = update_snapshot_site(JobUpdate(owner(KEPT), LOST), rejoined(names), NOW + KEEP_S)
    assert (step.actions, len(step.events)) == (((RemoveGroup(ID, 1),), 1) if expires else ((), 0))


@pytest.mark.parametrize(("site", "keeps"), [(KEPT, True), (None, False)])
def test_the_search_for_orphans_spares_them(site: SnapshotSite | None, keeps: bool) -> None:
    world = ClusterView((owner(site),), {ID: LOST}, {}, (), orphaned_groups=frozenset({(ID, 1)}))
    assert plan_jobs(world, NOW, ROOTS).stray_removals == (RemoveGroup(ID, 1, keeps),)


PLACEMENTS = {
    "the same nodes in the same order": ((owner(KEPT),), "abcd", "on d, c"),
    "one is late": ((owner(KEPT),), "abc", "its newest snapshots: d"),
    "too late": ((owner(replace(KEPT, waits_since=NOW - REJOIN_S)),), "abc", "on a, c"),
    "others go elsewhere": ((owner(KEPT, desired=DesiredJobState.SUSPEND), OTHER), "cde", "on e"),
    "or hear of it": ((owner(KEPT, desired=DesiredJobState.SUSPEND), OTHER), "cd", "shared memory of c"),
}


@pytest.mark.parametrize(("jobs", "names", "ending"), PLACEMENTS.values(), ids=PLACEMENTS)
def test_placement(jobs: tuple[Job, ...], names: str, ending: str) -> None:
    assert message(jobs, names).endswith(ending)


def test_the_queue_does_not_take_nodes_that_have_rejoined() -> None:
    awaiting = ClusterView((owner(KEPT), OTHER), {ID: LOST}, {}, rejoined("c"))
    missing = ClusterView((owner(SITE, JobState.RUNNING), OTHER), {ID: attempt()}, {(ID, 1): absent(AbsenceKind.RAY)}, rejoined("cd"))
    assert [plan_jobs(world, NOW, ROOTS).updates[-1].job.state for world in (awaiting, missing)] == [JobState.PENDING] * 2


@pytest.mark.parametrize(("reason", "saved", "waits"), [("NodeLost", 35, False), ("NodeLost", 20, True), ("GroupLost", 35, True)])
def test_an_only_node_is_awaited_as_long_as_its_unsaved_steps_took(reason: str, saved: int, waits: bool) -> None:
    site, progress = replace(KEPT, nodes=("d",), waits_since=NOW - 10), ProgressTotals(steps=40, stepping_s=40)
    given = replace(owner(site, checkpoint_step=saved, pace=JobPace(progress, progress)), spec=spec())
    (step,) = plan_jobs(ClusterView((given,), {ID: replace(LOST, reason=reason)}, {}, rejoined("abc")), NOW, ROOTS).updates
    assert step.job.state is (JobState.PENDING if waits else JobState.STARTING)


@pytest.mark.parametrize("state", [JobState.PENDING, JobState.SUSPENDED, None], ids=["waiting", "suspended", "its time is over"])
@pytest.mark.parametrize("site", [KEPT, None])
def test_a_job_that_ends_while_it_waits_says_what_is_lost(state: JobState | None, site: SnapshotSite | None) -> None:
    late = replace(owner(site), spec=spec(timeouts={"run_hours": 1}), started_at=NOW - 3600)
    given = replace(owner(site, state, desired=DesiredJobState.CANCEL) if state else late, checkpoint_step=30)
    text = message((given,), "abcd")
    assert text.endswith("its newest checkpoint has step 30, so a retry repeats 10 steps")
    assert ("all steps after step 30 were only in the nodes' memory" in text) == (site is KEPT)


@pytest.mark.parametrize(("waited_s", "ending"), [(2 * REJOIN_S, "its newest snapshots: d, c"), (KEEP_S - 1, "on a, b")])
def test_nodes_that_are_back_get_more_time_for_their_checks(waited_s: float, ending: str) -> None:
    jobs = (owner(replace(KEPT, waits_since=NOW - waited_s)),)
    world = ClusterView(jobs, {ID: LOST}, {}, rejoined("abcd"), nodes_in_check=frozenset({"new-c", "new-d"}))
    assert plan_jobs(world, NOW, ROOTS).updates[-1].job.message.endswith(ending)


def test_a_job_returns_to_the_first_machine_under_its_new_name() -> None:
    first = replace(node("z"), address="10.9.9.9")
    nodes = (*rejoined("abc"), first, replace(first, id="head", name="head", head=True, cpus=0))
    step = update_snapshot_site(JobUpdate(owner(replace(KEPT, nodes=("local-1", "c"))), LOST), nodes, NOW)
    assert plan_jobs(ClusterView((step.job,), {ID: LOST}, {}, nodes), NOW, ROOTS).updates[-1].job.message.endswith("on z, c")
