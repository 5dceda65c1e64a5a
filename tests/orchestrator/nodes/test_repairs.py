"""A node runs its repair command once nothing can be lost, and asks for a person if that does not help."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.nodes.model.node import DesiredNodeState
from orchestrator.nodes.rules import operator_requests, repairs
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.repairs import list_tenants
from orchestrator.scheduling.rules.queue import decide_queue
from tests.orchestrator.make import NOW, attempt, job, spec
from tests.orchestrator.nodes.fleet import FAILED, PASSED, Fleet, failure, fatal_fault, fault
from tests.orchestrator.nodes.site import REBOOTABLE_XID, RepairableFleet
from workers.contract.health import GPU_DRILL, SITE_CHECK, HealthAction, Remedy, RepairOrder
from workers.contract.messages import RankReport, RankState


@pytest.fixture
def repairing() -> RepairableFleet:
    """The command runs on n0."""
    site = RepairableFleet()
    site.report(REBOOTABLE_XID)
    return site


def test_an_idle_node_gets_the_order_at_once(repairing: RepairableFleet) -> None:
    assert repairing.orders == {"n0": RepairOrder(repairing.now, "n0", Remedy.REBOOT)}
    assert not repairing.advice.needs_action


def test_the_order_stays_the_same_in_later_passes(repairing: RepairableFleet) -> None:
    first = repairing.orders
    repairing.run_pass(60)
    assert repairing.orders == first
    assert repairing.reasons.count("RepairStarted") == 1


def test_without_a_command_a_person_must_reboot() -> None:
    fleet = Fleet()
    fleet.report(REBOOTABLE_XID)
    assert fleet.n0.repair is None
    assert fleet.advice.summary == "Reboot n0 (XID 79)."


@pytest.mark.parametrize(
    ("cures", "remedy"),
    [([Remedy.RESET_GPU], "reset_gpu"), ([Remedy.RESET_GPU, Remedy.REBOOT], "reboot"), ([Remedy.REBOOT, None], None)],
)
def test_the_remedy_must_cure_all_faults(cures: list[Remedy | None], remedy: str | None) -> None:
    site = RepairableFleet()
    site.report(*(fatal_fault(subject=f"GPU {number}", repair=cure) for number, cure in enumerate(cures)))
    assert (site.n0.repair and site.n0.repair.remedy) == remedy


def test_a_drill_repairs_nothing() -> None:
    site = RepairableFleet()
    site.report(replace(REBOOTABLE_XID, drill=GPU_DRILL))
    assert site.n0.repair is None


def test_a_node_that_a_person_drained_is_left_alone() -> None:
    site = RepairableFleet()
    site.operator_request(operator_requests.cordon_node, DesiredNodeState.DRAINING)
    site.report(REBOOTABLE_XID)
    assert site.orders == {}


def test_the_command_waits_until_the_jobs_have_left() -> None:
    site = RepairableFleet()
    site.busy = {"n0"}
    site.report(REBOOTABLE_XID)
    site.run_pass(repairs.MOVE_S)
    assert site.orders == {}
    site.busy = set()
    site.run_pass()
    assert [*site.orders] == ["n0"]


@pytest.mark.parametrize(("action", "state"), [(HealthAction.DRAIN, "evacuating"), (HealthAction.CORDON, "waiting")])
def test_jobs_that_do_not_move_must_save_only_for_a_drain(action: HealthAction, state: str) -> None:
    site = RepairableFleet()
    site.busy = {"n0"}
    site.report(replace(REBOOTABLE_XID, is_fatal=False, action=action))
    site.run_pass(repairs.MOVE_S)
    assert site.n0.repair_state == state


def test_a_node_returns_only_after_its_check(repairing: RepairableFleet) -> None:
    repairing.end_command(0)
    repairing.report()
    assert not repairing.n0.takes_jobs
    repairing.finish_check(PASSED)
    assert repairing.n0.takes_jobs
    assert [repair.state for repair in repairing.n0.repairs] == ["succeeded"]


def test_no_check_begins_while_the_command_runs(repairing: RepairableFleet) -> None:
    repairing.report()
    repairing.run_pass(60)
    assert repairing.n0.pending_check is None


def test_a_reboot_is_no_loss_and_needs_no_person(repairing: RepairableFleet) -> None:
    repairing.end_command(143)
    repairing.switch_off()
    assert not repairing.advice.needs_action
    repairing.switch_on()
    repairing.run_pass()
    repairing.finish_check(PASSED)
    assert repairing.n0.takes_jobs
    assert {"NodeLost", "NeedsAction"}.isdisjoint(repairing.reasons)


def test_the_only_machine_raises_no_alarm_while_it_heals() -> None:
    site = RepairableFleet(1, head="n0")
    site.go_through_repair()
    assert "NoNodeLeft" not in site.reasons


def fail_the_command(site: RepairableFleet) -> None:
    site.end_command(1)


def hang_in_the_command(site: RepairableFleet) -> None:
    site.run_pass(repairs.COMMAND_S)


def stay_away(site: RepairableFleet) -> None:
    site.switch_off()
    site.run_pass(repairs.AWAY_S)


def keep_the_fault(site: RepairableFleet) -> None:
    site.end_command(0)
    site.run_pass(repairs.CURE_S)


def fail_the_check(site: RepairableFleet) -> None:
    site.end_command(0)
    site.report()
    site.finish_check(FAILED)


@pytest.mark.parametrize("go_wrong", [fail_the_command, hang_in_the_command, stay_away, keep_the_fault, fail_the_check])
def test_a_repair_that_goes_wrong_asks_for_a_person_once(repairing: RepairableFleet, go_wrong: Any) -> None:
    go_wrong(repairing)
    assert repairing.advice.needs_action
    repairing.run_pass(86_400)
    repairing.run_pass()
    assert repairing.reasons.count("NeedsAction") == 1
    assert repairing.reasons.count("RepairStarted") == 1
    assert repairing.orders == {}


def test_a_person_can_bring_the_node_back_after_a_failed_repair(repairing: RepairableFleet) -> None:
    fail_the_command(repairing)
    repairing.report()
    assert not repairing.advice.needs_action
    repairing.finish_check(PASSED)
    assert repairing.n0.takes_jobs


@pytest.fixture
def sick_head() -> RepairableFleet:
    """The head's GPU has failed, and a job runs on n1."""
    site = RepairableFleet(head="n0")
    site.busy = {"n1"}
    site.report(REBOOTABLE_XID)
    return site


def test_all_jobs_leave_before_the_head_is_repaired(sick_head: RepairableFleet) -> None:
    assert sick_head.closed_nodes == ["n0", "n1", "n2"]
    assert sick_head.orders == {}
    sick_head.busy = set()
    sick_head.run_pass()
    assert [*sick_head.orders] == ["n0"]


def test_the_other_nodes_open_while_the_head_is_checked(sick_head: RepairableFleet) -> None:
    sick_head.busy = set()
    sick_head.run_pass()
    sick_head.end_command(0)
    assert sick_head.closed_nodes == ["n0"]


def test_a_save_that_fails_spares_the_head_and_opens_the_cluster(sick_head: RepairableFleet) -> None:
    sick_head.unable_to_save = {"n1"}
    sick_head.run_pass()
    assert sick_head.n0.repair_state == "failed"
    assert sick_head.closed_nodes == ["n0"]


def test_a_job_that_cannot_save_blocks_the_heads_repair_until_it_ends() -> None:
    site = RepairableFleet(head="n0")
    site.busy = site.unable_to_save = {"n1"}
    site.report(REBOOTABLE_XID)
    site.run_pass(repairs.YOUNG_S)
    site.run_pass()
    assert site.closed_nodes == ["n0"]
    assert site.reasons.count("NeedsAction") == 1
    site.busy = set()
    site.run_pass()
    assert [*site.orders] == ["n0"]


def test_the_head_waits_for_the_repair_of_another_node() -> None:
    site = RepairableFleet(head="n1")
    site.report(REBOOTABLE_XID)
    site.report(REBOOTABLE_XID, name="n1")
    assert [*site.orders] == ["n0"]


def test_few_nodes_are_repaired_at_once() -> None:
    site = RepairableFleet(10)
    for name in ("n0", "n1", "n2"):
        site.report(REBOOTABLE_XID, name=name)
    assert [*site.orders] == ["n0", "n1"]


@pytest.mark.parametrize(("jobs", "limit"), [([], repairs.REPAIRS_PER_DAY), ([job()], repairs.REPAIRS_PER_DAY_IF_WANTED)])
def test_a_node_that_keeps_breaking_gets_more_repairs_while_a_job_waits(jobs: list[Any], limit: int) -> None:
    site = RepairableFleet()
    site.jobs = jobs
    for _ in range(limit):
        site.go_through_repair()
    site.report(REBOOTABLE_XID)
    assert site.n0.repair_state == "blocked"


@pytest.mark.parametrize("size", [1, 2, 3, 8])
def test_a_check_that_fails_on_all_nodes_reboots_none(size: int) -> None:
    site = RepairableFleet(size)
    for name in site.nodes:
        site.fail_site_check(name)
        site.run_pass(60)
    assert "RepairStarted" not in site.reasons
    assert site.advice.needs_action


@pytest.mark.parametrize("size", [2, 3])
def test_the_last_node_to_notice_the_end_of_a_shared_outage_is_not_rebooted(size: int) -> None:
    site = RepairableFleet(size)
    for name in site.nodes:
        site.fail_site_check(name)
    site.run_pass(1800)
    site.fail_site_check_again("n0")
    for name in reversed(site.nodes):
        site.pass_site_check(name)
    assert "RepairStarted" not in site.reasons


@pytest.mark.parametrize(("failing_s", "rebooted"), [(60, []), (repairs.SITE_FAULT_S, ["n0"])])
def test_a_check_that_keeps_failing_on_one_node_reboots_it(failing_s: float, rebooted: list[str]) -> None:
    site = RepairableFleet()
    site.fail_site_check("n0")
    site.run_pass(failing_s)
    site.pass_site_check("n1")
    site.pass_site_check("n2")
    site.fail_site_check_again("n0")
    assert [*site.orders] == rebooted


def test_a_check_that_hangs_on_the_other_nodes_asks_for_a_person() -> None:
    site = RepairableFleet()
    site.fail_site_check("n0")
    for name in ("n1", "n2"):
        site.report(replace(fault("warn"), subject=SITE_CHECK), name=name)
    assert site.notified == ["n0"]


def test_a_check_that_fails_once_on_a_busy_node_asks_nobody() -> None:
    site = RepairableFleet()
    site.busy = {"n0"}
    site.fail_site_check("n0")
    site.pass_site_check("n0")
    site.run_pass()
    assert site.notified == []


def test_a_job_that_does_not_leave_opens_the_cluster_again(sick_head: RepairableFleet) -> None:
    sick_head.run_pass(repairs.EVACUATE_S)
    assert sick_head.closed_nodes == ["n0"]
    assert sick_head.notified == ["n0"]


@pytest.mark.parametrize(
    ("changes", "restored_at", "can_save"),
    [
        pytest.param({}, NOW, True, id="with snapshots"),
        pytest.param({}, None, False, id="a plain command"),
        pytest.param({"spec": spec(preemptible=True)}, None, True, id="its owner allows it"),
        pytest.param({"reason": Reason.STORAGE_UNAVAILABLE}, NOW, False, id="without storage"),
    ],
)
def test_which_jobs_can_save(changes: dict[str, Any], restored_at: float | None, can_save: bool) -> None:
    running = job(JobState.RUNNING, attempt=1, **changes)
    held = attempt(AttemptState.ACTIVE, ranks=(RankReport(0, 0, "n0", 0, 0, 1, RankState.RUNNING, restored_at=restored_at),))
    (tenant,) = list_tenants(ClusterView((running,), {running.id: held}, {}, ()), NOW)
    assert tenant.can_save == can_save


def test_no_later_job_takes_the_other_nodes_of_a_job_that_waits_for_a_repair(repairing: RepairableFleet) -> None:
    assert repairing.start_jobs() == []
    repairing.switch_off()
    assert repairing.start_jobs() == []
    repairing.switch_on()
    repairing.run_pass()
    assert repairing.start_jobs() == []
    repairing.finish_check(PASSED)
    assert repairing.start_jobs() == ["large"]


def test_later_jobs_get_the_other_nodes_once_the_repair_has_failed(repairing: RepairableFleet) -> None:
    repairing.end_command(1)
    assert repairing.start_jobs() == ["small"]


def test_a_job_that_has_lost_the_node_says_that_it_waits_for_the_repair(repairing: RepairableFleet) -> None:
    waiting = job(spec=spec(resources={"nodes": 3}), open_incidents=(failure("a", blamed_node_name="n0"),))
    cluster = apply_cordons(ClusterView((waiting,), {}, {}, (*repairing.nodes.values(),)), repairing.records, repairing.now)
    assert decide_queue(cluster, [waiting], NOW).answers[waiting.id].message == "waiting for the repair of n0, or for another node"
