"""A node that lacks the storage gets no job and no blame. The checks are real; each node sees the storage at a path of its own."""

from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.checks import RETRY_S
from orchestrator.scheduling.rules.queue import decide_queue
from orchestrator.storage.checks import MARKERS_FOLDER, SharedStorageCheck
from tests.orchestrator.make import ABSENT, NOW, ROOTS, attempt, job, node, spec
from tests.orchestrator.nodes.fleet import PASSED, Fleet, fault
from workers.contract.health import CheckResult, CheckStatus
from workers.contract.messages import Failure, FailureClass, Outcome
from workers.health.storage_proof import respond

SHARED, NOT_SHARED, UNTESTED = ((*PASSED, CheckResult("shared_storage", CheckStatus(one), "")) for one in ("passed", "failed", "skipped"))


@pytest.mark.parametrize(
    ("storage", "mount", "is_built_in", "status"),
    [
        pytest.param("{}", "{}", False, "passed", id="shared"),
        pytest.param("{}", "/missing", False, "failed", id="not mounted"),
        pytest.param("{}/outage", "/missing", False, "skipped", id="down for the server too"),
        pytest.param("{}/" + MARKERS_FOLDER, "/missing", False, "skipped", id="the server's bare mount point"),
        pytest.param("memory://bucket", "memory://another", True, "failed", id="another bucket"),
        pytest.param("memory://bucket", "memory://another", False, "skipped", id="jobs may bring a login"),
    ],
)
def test_the_check_fails_only_if_the_node_itself_lacks_the_storage(
    tmp_path: Path, storage: str, mount: str, is_built_in: bool, status: str
) -> None:
    (tmp_path / MARKERS_FOLDER).mkdir()
    check = SharedStorageCheck(storage.format(tmp_path), lambda _, __, nonce: respond(mount.format(tmp_path), nonce), is_built_in)
    assert check.run("n0").status == status


def test_the_servers_own_machine_needs_no_such_check() -> None:
    nodes = [node("head", head=True), node("n0"), replace(node("n1"), address="10.0.0.9")]
    assert SharedStorageCheck("/storage", lambda *_: None, True).find_remote_names(nodes) == {"n1"}


@pytest.fixture
def unmounted() -> Fleet:
    """Two jobs could not start on n0, and its check has found out why."""
    fleet = Fleet()
    fleet.blame("a", "b", cause="cannot_start")
    fleet.finish_check(NOT_SHARED)
    return fleet


def test_a_node_without_the_storage_gets_no_job(unmounted: Fleet) -> None:
    world = apply_cordons(ClusterView((), {}, {}, (*unmounted.nodes.values(),)), unmounted.records, unmounted.now)
    answer = decide_queue(world, [job(id="a", spec=spec(resources={"nodes": 3}))], NOW).answers["a"]
    assert answer.message.startswith("node n0 is left out, because the storage is not shared")


def test_a_read_only_mount_is_one_condition() -> None:
    fleet = Fleet()
    fleet.blame("a", cause="cannot_start")
    fleet.finish_check((CheckResult("storage", CheckStatus.FAILED, "read-only"), *NOT_SHARED))
    assert [condition.type for condition in fleet.n0.conditions] == ["StorageNotShared"]


def test_the_missing_storage_explains_a_node_before_an_older_warning(unmounted: Fleet) -> None:
    unmounted.report(fault("warn", "StorageReadOnly"))
    assert unmounted.n0.problems[0].type == "StorageNotShared"


def test_a_lost_mount_leaves_no_strike(unmounted: Fleet) -> None:
    unmounted.blame(*"cde", cause="cannot_start")
    assert unmounted.n0.strikes == ()
    assert unmounted.cordoned == []


@pytest.mark.parametrize(("results", "takes_jobs"), [(SHARED, True), (NOT_SHARED, False), (UNTESTED, False)])
def test_a_missing_mount_is_checked_each_minute_until_it_passes(
    unmounted: Fleet, results: tuple[CheckResult, ...], takes_jobs: bool
) -> None:
    for _ in range(3):
        unmounted.run_pass(RETRY_S)
        unmounted.finish_check(NOT_SHARED)
    unmounted.run_pass(RETRY_S)
    unmounted.finish_check(results)
    assert unmounted.n0.takes_jobs == takes_jobs


def test_a_new_mount_is_checked_at_once_also_beside_a_job() -> None:
    fleet = Fleet()
    fleet.busy = {"n0"}
    fleet.reports["n0"] = replace(fleet.reports["n0"], storage_mount="another")
    fleet.run_pass()
    assert fleet.n0.pending_check.level == "quick"


def test_it_is_an_alarm_if_no_node_has_the_storage() -> None:
    fleet = Fleet(1)
    fleet.blame("a", cause="cannot_start")
    fleet.finish_check(NOT_SHARED)
    assert fleet.reasons[-1] == "NoNodeLeft"


@pytest.mark.parametrize(("lacking", "charged"), [("n1", 1), ("n2", 2)])
def test_a_start_that_failed_for_the_storage_costs_no_budget(lacking: str, charged: int) -> None:
    paid = tuple(Failure(at=at, kind=FailureClass.INFRASTRUCTURE, cause="cannot_start", signature="", step=None) for at in (NOW - 90, NOW))
    lost = job(JobState.RECOVERING, attempt=1, failures=paid, stalled=2)
    ended, key = attempt(AttemptState.REMOVING, outcome=Outcome.LOST, reason=Reason.CANNOT_START), (lost.id, 1)
    world = ClusterView((lost,), {lost.id: ended}, {key: ABSENT}, (), frozenset({key}), nodes_without_storage=frozenset({lacking}))
    (step,) = plan_jobs(world, NOW, ROOTS).updates
    assert (step.job.state, len(step.job.failures), step.job.stalled) == (JobState.PENDING, charged, charged)
