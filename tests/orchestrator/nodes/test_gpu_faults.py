"""What running jobs learn about the fault of their node, and when that node returns."""

from dataclasses import replace

from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.checks import RETRY_S, is_blocking_jobs
from orchestrator.nodes.rules.operator_requests import cordon_node, request_clear, start_drill, uncordon_node
from orchestrator.nodes.rules.quarantine import DRILL_MAX_S, DRILL_MIN_S
from tests.orchestrator.nodes.fleet import PASSED, Fleet, fatal_fault, fault
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, NodeFault, find_node_fault
from workers.health.config_files import load_config
from workers.health.recording import play_gpu_drill

FATAL = NodeFault(fatal_fault().message, is_fatal=True)
GPU_BUSY = (*PASSED, CheckResult("gpu", CheckStatus.BUSY, "left out 1 of the GPUs"))
DRILL_CONDITIONS = play_gpu_drill(0.0, load_config().rules)


def faults_seen_by_jobs(fleet: Fleet) -> dict[str, NodeFault]:
    return apply_cordons(ClusterView((), {}, {}, tuple(fleet.nodes.values())), fleet.records, fleet.now).fault_by_node


def test_a_fatal_fault_reaches_jobs_despite_the_breaker() -> None:
    fleet = Fleet(4)
    for name in ("n1", "n2", "n3"):
        fleet.report(fault(), name=name)
    fleet.report(fatal_fault())
    assert fleet.cordoned == ["n0", "n1", "n2"]
    assert faults_seen_by_jobs(fleet)["n0"] == FATAL


def test_a_fatal_fault_reaches_jobs_despite_a_plain_cordon() -> None:
    fleet = Fleet()
    fleet.operator_request(cordon_node, DesiredNodeState.CORDONED)
    fleet.report(fatal_fault())
    assert faults_seen_by_jobs(fleet) == {"n0": FATAL}


def test_a_drain_becomes_fatal_with_a_later_fault() -> None:
    fleet = Fleet()
    port = replace(fault(kind="InfinibandDown"), message="mlx5_0 is down", since=0)
    fleet.report(port)
    assert faults_seen_by_jobs(fleet) == {"n0": NodeFault("mlx5_0 is down")}
    fleet.report(port, fatal_fault())
    assert faults_seen_by_jobs(fleet) == {"n0": FATAL}


def test_a_fault_that_a_person_overruled_stops_no_job() -> None:
    fleet = Fleet()
    fleet.report(fatal_fault())
    fleet.operator_request(uncordon_node, True)
    assert faults_seen_by_jobs(fleet) == {}


def test_a_fault_is_named_by_its_real_xid() -> None:
    ecc = fatal_fault(reason="EccUncorrected", message="a memory error", since=0)
    played = fatal_fault(drill="gpu", message="only played", since=0)
    assert find_node_fault([ecc, played, fatal_fault()]) == FATAL


def test_a_check_that_left_out_a_gpu_brings_no_node_back() -> None:
    fleet = Fleet(gpus=8)
    fleet.report(fatal_fault())
    fleet.report()
    fleet.finish_check(GPU_BUSY)
    assert fleet.cordoned == ["n0"]
    fleet.run_pass(RETRY_S)
    fleet.finish_check(GPU_BUSY)
    assert [condition.type for condition in fleet.n0.conditions] == ["CheckIncomplete"]
    fleet.run_pass(2 * RETRY_S)
    fleet.finish_check(PASSED)
    assert fleet.cordoned == []


def test_gpus_that_a_job_held_are_checked_before_the_next_job() -> None:
    fleet = Fleet(gpus=8)
    fleet.busy.add("n0")
    for job in ("job-a", "job-a"):
        fleet.run_pass(RETRY_S)
        fleet.blame(job)
        fleet.finish_check(GPU_BUSY)
    assert (fleet.n0.pending_check, fleet.n0.conditions) == (None, [])
    fleet.busy.clear()
    fleet.run_pass()
    assert is_blocking_jobs(fleet.n0, fleet.now)


def test_a_crash_soon_after_a_check_gets_its_check_later() -> None:
    fleet = Fleet()
    fleet.run_pass()
    fleet.blame("job-a")
    assert fleet.n0.pending_check is None
    fleet.run_pass(RETRY_S)
    assert fleet.n0.pending_check is not None


def test_no_reboot_is_advised_while_a_job_holds_the_node() -> None:
    fleet = Fleet()
    fleet.busy.add("n0")
    fleet.report(fatal_fault())
    assert fleet.advice.status == "draining"
    assert fleet.advice.remedy.startswith("First wait until its status is `drained`")
    fleet.busy.clear()
    assert fleet.advice.status == "drained"
    assert fleet.advice.remedy.startswith("Reboot the node.")


DRILLED_JOB = "job-1"


def fleet_in_gpu_drill(size: int = 3) -> Fleet:
    fleet = Fleet(size)
    fleet.busy.add("n0")
    fleet.operator_request(lambda change, _reason: start_drill(change, DRILLED_JOB))
    fleet.report(*DRILL_CONDITIONS)
    return fleet


def test_the_drill_is_a_fatal_xid_that_needs_no_repair() -> None:
    fleet = fleet_in_gpu_drill()
    assert faults_seen_by_jobs(fleet) == {
        "n0": NodeFault("GPU 0 stopped working, and needs a reboot (XID 79) (drill)", True, "gpu", DRILLED_JOB)
    }
    assert not fleet.n0.needs_repair
    assert fleet.advice.remedy is None


def test_the_drill_ends_when_the_jobs_have_left_and_leaves_no_mark() -> None:
    fleet = fleet_in_gpu_drill()
    fleet.run_pass(DRILL_MIN_S)
    assert fleet.n0.drill_at is not None
    fleet.busy.clear()
    fleet.run_pass()
    assert (fleet.n0.drill_at, fleet.n0.pending_check) == (None, None)
    fleet.report()
    assert (fleet.cordoned, fleet.n0.returns, fleet.n0.pending_check) == ([], (), None)


def test_the_drill_ends_although_a_job_stays() -> None:
    fleet = fleet_in_gpu_drill()
    fleet.run_pass(DRILL_MAX_S)
    assert fleet.n0.drill_at is None


def test_a_clear_ends_the_drill() -> None:
    fleet = fleet_in_gpu_drill()
    fleet.operator_request(request_clear)
    assert fleet.n0.drill_at is None


def test_drills_do_not_trip_the_breaker() -> None:
    fleet = fleet_in_gpu_drill(4)
    fleet.report(fault(), name="n1")
    assert fleet.alarms.breaker_since is None


def test_a_real_fault_during_the_drill_still_needs_a_check() -> None:
    fleet = fleet_in_gpu_drill()
    fleet.report(fault("cordon"), *DRILL_CONDITIONS)
    fleet.busy.clear()
    fleet.run_pass(DRILL_MIN_S)
    fleet.report()
    assert fleet.cordoned == ["n0"]
    assert fleet.n0.pending_check.level is CheckLevel.LOAD
