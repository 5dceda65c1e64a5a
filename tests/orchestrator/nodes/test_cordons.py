"""Who cordons and uncordons a node, and what the operator sees meanwhile."""

from dataclasses import replace

import pytest

from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.model.records import DAY
from orchestrator.nodes.rules import operator_requests
from orchestrator.nodes.rules.checks import FRESH_S, JOBS_WAIT_S, RETRY_S, is_blocking_jobs
from orchestrator.nodes.rules.quarantine import MAX_RETURNS
from orchestrator.scheduling.rules.queue import decide_queue
from tests.orchestrator.make import NOW, job, node, spec
from tests.orchestrator.nodes.fleet import FAILED, PASSED, UNKNOWN, Fleet, fault
from workers.contract.health import CheckResult, CheckStatus


@pytest.mark.parametrize(
    ("action", "busy", "desired", "status", "next_step"),
    [
        ("record", False, "schedulable", "healthy", ""),
        ("warn", False, "schedulable", "warning", "It keeps taking jobs"),
        ("cordon", True, "cordoned", "cordoned", "Its jobs keep running"),
        ("drain", True, "draining", "draining", "Its jobs move as soon as other nodes are free"),
        ("drain", False, "draining", "drained", "It gets no jobs. After the repair, KeepStep checks it under load"),
    ],
)
def test_a_condition_leads_to_its_action_once(action: str, busy: bool, desired: str, status: str, next_step: str) -> None:
    fleet = Fleet()
    fleet.busy = {"n0"} if busy else set()
    fleet.report(fault(action))
    assert (fleet.n0.desired, fleet.advice.status, fleet.reasons[0]) == (desired, status, "ConditionBegan")
    if next_step:
        assert fleet.advice.why == "GPU 0 fell off the bus."
        assert fleet.advice.next_step.startswith(next_step)
        assert "Reboot the node." in fleet.advice.remedy
    assert not fleet.run_pass().changes
    del fleet.reports["n0"]  # a missing report changes nothing
    assert not fleet.run_pass().changes


def test_a_healed_node_returns_only_through_a_check_under_load() -> None:
    fleet = Fleet()
    fleet.report(fault())
    assert fleet.n0.pending_check is None
    fleet.report(settled=False)
    assert (fleet.n0.desired, fleet.n0.pending_check) == ("cordoned", None)
    fleet.busy = {"n0"}
    fleet.report()
    assert fleet.n0.pending_check is None
    fleet.operator_request(operator_requests.request_check, True)
    fleet.busy = set()
    fleet.finish_check(PASSED)  # a quick one
    for results, pause in ((UNKNOWN, RETRY_S), (FAILED, 2 * RETRY_S)):
        assert fleet.n0.pending_check.level == "load"
        fleet.finish_check(results)
        fleet.run_pass(pause - 1)
        assert (fleet.n0.desired, fleet.n0.pending_check) == ("cordoned", None)
        fleet.run_pass()
    fleet.finish_check(PASSED)
    assert (fleet.advice.status, fleet.reasons[-1]) == ("healthy", "NodeUncordoned")


def test_a_busy_node_repeats_a_check_that_had_no_result() -> None:
    fleet = Fleet(gpus=1)
    fleet.busy = {"n0"}
    for _ in range(2):
        fleet.operator_request(operator_requests.request_check, True)
        fleet.finish_check(UNKNOWN)
    assert fleet.advice.status == "warning"
    fleet.run_pass(2 * RETRY_S)
    assert not is_blocking_jobs(fleet.n0, fleet.now)
    fleet.finish_check(PASSED)
    assert fleet.advice.status == "healthy"


def test_a_check_does_not_overrule_the_monitor() -> None:
    fleet = Fleet()
    fleet.report(fault())
    fleet.operator_request(operator_requests.request_check, False)
    fleet.finish_check(PASSED)
    assert (fleet.n0.desired, "NodeUncordoned" in fleet.reasons) == ("draining", False)


def test_a_persons_cordon_outlasts_a_fault_a_restart_and_a_check() -> None:
    fleet = Fleet()
    fleet.operator_request(operator_requests.cordon_node, DesiredNodeState.CORDONED)
    fleet.report(fault())
    assert (fleet.n0.desired, fleet.advice.why) == ("draining", "GPU 0 fell off the bus. Cordoned by ann: new fan.")
    fleet.nodes["n0"] = replace(node("another-id"), name="n0")
    fleet.report()
    fleet.finish_check(PASSED)
    assert (fleet.n0.desired, fleet.n0.cordon.owner, fleet.n0.automatic) == ("cordoned", "ann", None)


def test_only_force_uncordons_a_sick_node_and_only_for_that_fault() -> None:
    fleet = Fleet()
    fleet.operator_request(operator_requests.cordon_node, DesiredNodeState.CORDONED)
    fleet.report(fault())
    fleet.operator_request(operator_requests.uncordon_node, False)
    assert (fleet.n0.manual, fleet.n0.desired) == (None, "draining")
    with pytest.raises(RefusedError, match="keepstep node clear n0"):
        fleet.operator_request(operator_requests.uncordon_node, False)
    fleet.operator_request(operator_requests.uncordon_node, True)
    assert fleet.advice.status == "warning"
    fleet.report()
    fleet.report(fault())
    assert fleet.n0.desired == "draining"


def test_a_node_that_keeps_falling_sick_stays_out_and_asks_for_a_person() -> None:
    fleet = Fleet()
    for returns in range(MAX_RETURNS + 1):
        fleet.report(fault())
        fleet.report()
        assert (fleet.n0.pending_check is None) == (returns > 0)
        fleet.run_pass(3600)
        if returns < MAX_RETURNS:
            fleet.finish_check(PASSED)
    assert (fleet.n0.pending_check, "Have it serviced" in fleet.advice.remedy) == (None, True)
    fleet.operator_request(operator_requests.request_check, False)
    fleet.finish_check(PASSED)
    assert not fleet.cordoned


@pytest.mark.parametrize("checked_first", [(), ("new",)])
def test_jobs_wait_for_a_first_check_even_before_the_monitor_reports(checked_first: tuple[str, ...]) -> None:
    fleet = Fleet()
    fleet.nodes["new"] = replace(fleet.nodes["n0"], id="new", name="new")
    fleet.run_pass(checked_first=checked_first)
    assert is_blocking_jobs(fleet.records["new"], fleet.now) == bool(checked_first)
    assert not is_blocking_jobs(fleet.records["new"], fleet.now + JOBS_WAIT_S), "a monitor that never starts must not block the node"


def test_a_quarantine_goes_from_faulty_through_probation_to_checking() -> None:
    fleet = Fleet()
    fleet.report(fault())
    assert fleet.n0.quarantine_state == "faulty"
    fleet.report(settled=False)
    assert fleet.n0.quarantine_state == "probation"
    fleet.report()
    assert fleet.n0.quarantine_state == "checking"
    fleet.finish_check(PASSED)
    assert fleet.n0.quarantine_state is None


def test_an_old_passed_check_does_not_return_a_node_that_is_lost_during_its_check() -> None:
    fleet = Fleet()
    for results in (PASSED, None):
        fleet.report(fault())
        fleet.report()
        fleet.run_pass(FRESH_S, checked={"n0": results} if results else {})
    assert fleet.n0.quarantine_state == "checking"
    del fleet.nodes["n0"]
    fleet.run_pass()
    assert fleet.n0.quarantine_state == "probation"


@pytest.mark.parametrize("gpus", [0, 8])
def test_a_passed_check_expires_and_only_gpu_jobs_wait_for_the_next(gpus: int) -> None:
    fleet = Fleet(gpus=gpus)
    assert not fleet.run_pass(FRESH_S - 1).changes
    fleet.busy = {"n1"}
    fleet.run_pass()
    assert (fleet.n0.pending_check.level, fleet.records["n1"].pending_check) == ("quick", None)
    assert (is_blocking_jobs(fleet.n0, fleet.now), is_blocking_jobs(fleet.n0, fleet.now + JOBS_WAIT_S)) == (gpus > 0, False)
    fleet.finish_check(PASSED)
    assert fleet.events == []


@pytest.mark.parametrize(
    ("results", "status"),
    [
        (PASSED, "healthy"),
        (UNKNOWN, "healthy"),
        (FAILED, "cordoned"),
        ((replace(FAILED[0], name="storage"),), "warning"),
        ((replace(FAILED[0], name="shared_memory"),), "warning"),
    ],
)
def test_a_failure_triggers_a_quick_check_that_decides_the_status(results: tuple[CheckResult, ...], status: str) -> None:
    fleet = Fleet()
    fleet.busy = {"n0"}
    fleet.run_pass(RETRY_S)
    fleet.blame("job-a")
    assert fleet.n0.pending_check.level == "quick"
    fleet.finish_check(results)
    assert fleet.advice.status == status


@pytest.mark.parametrize(
    ("size", "apart_s", "cordoned", "alarms"),
    [(8, 0, 4, ["BreakerTripped"]), (5, 0, 3, ["BreakerTripped"]), (8, 120, 8, ["NoNodeLeft"]), (3, 0, 3, ["NoNodeLeft"])],
)
def test_faults_on_all_nodes_trip_the_breaker_or_raise_an_alarm(size: int, apart_s: float, cordoned: int, alarms: list[str]) -> None:
    fleet = Fleet(size)
    for name in fleet.nodes:
        fleet.report(fault(), name=name)
        fleet.run_pass(apart_s)
    fleet.run_pass(DAY)
    assert (len(fleet.cordoned), [event.reason for event in fleet.events if event.node is None]) == (cordoned, alarms)
    assert all(record.monitor_conditions for record in fleet.records.values())


@pytest.mark.parametrize("cordoned", [False, True])
def test_a_lost_node_is_forgotten_after_a_day_unless_it_is_cordoned(cordoned: bool) -> None:
    fleet = Fleet()
    if cordoned:
        fleet.operator_request(operator_requests.cordon_node, DesiredNodeState.CORDONED)
    fleet.nodes["n0"] = node("n0", state=NodeState.UNREACHABLE, conditions=("no heartbeat",))
    fleet.run_pass()
    del fleet.nodes["n0"]
    fleet.run_pass(DAY - 1)
    assert (fleet.advice.status, fleet.n0.server_conditions[0].evidence, fleet.reasons.count("NodeLost")) == ("lost", "no heartbeat", 1)
    fleet.run_pass(2)
    assert ("n0" in fleet.records) == cordoned


def test_a_check_does_not_cost_a_large_job_its_reservation() -> None:
    large, small = job(id="large", spec=spec(resources={"nodes": 2, "cpus_per_node": 2}), created_at=NOW - DAY), job(id="small")
    world = ClusterView((), {}, {}, (node("n0"), node("n1")), nodes_in_check=frozenset({"n1"}))
    assert "behind large" in decide_queue(world, [large, small], NOW).answers["small"].message


@pytest.mark.parametrize(
    ("results", "returns"),
    [
        ({"gpu": "passed", "storage": "failed", "network": "unknown"}, True),
        ({"gpu": "passed", "network": "failed"}, False),
        ({"gpu": "skipped", "disk": "passed"}, False),
    ],
)
def test_what_must_pass_after_a_gpu_failed_its_check(results: dict[str, str], returns: bool) -> None:
    fleet = Fleet()
    fleet.operator_request(operator_requests.request_check, False)
    fleet.finish_check((replace(FAILED[0], name="gpu"),))
    fleet.run_pass(RETRY_S)
    fleet.finish_check(tuple(CheckResult(name, CheckStatus(status), "") for name, status in results.items()))
    assert (not fleet.cordoned, fleet.n0.pending_check) == (returns, None)


def test_routine_checks_that_fail_one_by_one_trip_the_breaker() -> None:
    fleet = Fleet(10)
    fleet.run_pass(FRESH_S)
    for name in fleet.nodes:
        fleet.run_pass(300, checked={name: FAILED})
    assert len(fleet.cordoned) == 5
