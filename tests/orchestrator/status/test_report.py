"""What needs a person, and what was handled."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import NEVER_RESTORES
from orchestrator.accounts.model import Project
from orchestrator.costs.model import CostLimit
from orchestrator.jobs.model.entities import Job, JobEvent, JobPause, SaveLag
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from orchestrator.nodes.model.node import NodeState
from orchestrator.nodes.rules.advice import explain_node
from orchestrator.status.rules import StatusInput, StatusItem, sum_up
from tests.orchestrator import make
from tests.orchestrator.make import NOW
from tests.orchestrator.nodes.fleet import PASSED, Fleet, failure, fatal_fault
from tests.orchestrator.nodes.site import RepairableFleet
from workers.contract.health import HealthReport
from workers.contract.messages import FollowUp, Incident
from workers.contract.protection import ProtectionState, Rollback

FAILED = {"state": JobState.FAILED, "reason": "UserError", "ended_at": NOW, "message": "KeyError", "message_source": "attempt-1"}


def job(name: str = "llama", state: JobState = JobState.RUNNING, **changes: Any) -> Job:
    return make.job(state, **{"id": f"job-{name}", "spec": make.spec(name=name), "reason": "Training", **changes})


def crash(name: str = "llama", at: float = NOW, lost_s: float | None = 34, **changes: Any) -> Incident:
    return failure(f"job-{name}", at=at, recovery_seconds=lost_s, recovered_at=lost_s and at + lost_s, **changes)


def gpu_incident(name: str = "llama", **changes: Any) -> Incident:
    return crash(name, **{"cause": "hardware", "action": FollowUp.REPLACE, "blamed_node_name": "n0", **changes})


def report(fleet: Fleet | None = None, **facts: Any) -> tuple[list[StatusItem], list[StatusItem]]:
    """Return the status items that need a person, and those that KeepStep has handled."""
    fleet = fleet or Fleet()
    nodes = [(record, explain_node(record, False, fleet.alarms, fleet.now)) for record in fleet.records.values()]
    faults = [event for event in fleet.events if event.reason in ("NodeDraining", "NodeLost")]
    return sum_up(StatusInput(NOW - 86400, nodes, faults, **facts), fleet.now + 60)


@pytest.fixture
def sick_fleet() -> Fleet:
    fleet = Fleet()
    fleet.report(fatal_fault())
    return fleet


def test_a_fault_and_the_move_that_it_caused_are_one_item(sick_fleet: Fleet) -> None:
    (item,), handled = report(sick_fleet, jobs=[job()], incidents=[gpu_incident()], node_names={"job-llama": ["n1"]})
    assert item.message.endswith(" llama moved to n1 and lost 34 s.")
    assert (item.nodes, item.job_ids, handled) == (("n0",), ("job-llama",), [])


def test_a_job_that_waits_for_a_sick_node_has_no_item_of_its_own(sick_fleet: Fleet) -> None:
    waiting = job(state=JobState.PENDING, reason="WaitingForNodes")
    (item,), handled = report(sick_fleet, jobs=[waiting], incidents=[gpu_incident(lost_s=None)])
    assert "llama has been waiting for a node" in item.message
    assert handled == []


def test_a_node_that_is_back_needs_nobody(sick_fleet: Fleet) -> None:
    sick_fleet.report()
    sick_fleet.finish_check(PASSED)
    needs, (item,) = report(sick_fleet, jobs=[job()], incidents=[gpu_incident()])
    assert needs == []
    assert (item.nodes, item.job_ids) == (("n0",), ("job-llama",))
    assert "back in service" in item.message


def test_a_lost_node_needs_a_person_until_it_rejoins() -> None:
    fleet = Fleet()
    present = fleet.nodes["n0"]
    fleet.nodes["n0"] = replace(present, state=NodeState.UNREACHABLE)
    fleet.run_pass()
    assert [item.nodes for item in report(fleet)[0]] == [("n0",)]
    fleet.nodes["n0"] = replace(present, id="again")
    fleet.run_pass()
    assert [[item.nodes for item in items] for items in report(fleet)] == [[], [("n0",)]]


def test_the_incidents_of_one_outage_count_once() -> None:
    _, (item,) = report(jobs=[job()], incidents=[crash(lost_s=30), crash(at=NOW + 10, lost_s=20, cause="hang")])
    assert item.message.endswith("llama resumed and lost 30 s.")


def test_repeated_failures_fold() -> None:
    _, (item,) = report(jobs=[job()], incidents=[crash(at=NOW - 100 * number, lost_s=10) for number in range(5)])
    assert item.message.endswith("llama resumed 5 times and lost 50 s.")


def test_a_job_without_protection_is_not_said_to_have_resumed() -> None:
    _, (item,) = report(jobs=[job(protection=ProtectionState(NEVER_RESTORES))], incidents=[crash()])
    assert "started over" in item.message


def test_no_full_stop_follows_a_command_that_ends_with_a_dot() -> None:
    (item,), _ = report(jobs=[job(**FAILED, spec=make.spec(name="llama", bundle="0" * 64))])
    assert item.message.endswith("--working-dir .`")


def test_the_failures_that_ended_a_job_are_not_handled() -> None:
    incidents = [crash(cause="exception"), crash(at=NOW + 50, lost_s=None, cause="exception")]
    (item,), handled = report(jobs=[job(**FAILED)], incidents=incidents)
    assert "KeyError" in item.message
    assert handled == []


@pytest.mark.parametrize(
    "successor", [job("other", parent="job-llama"), job(id="job-new", created_at=NOW + 1)], ids=["retried", "submitted again"]
)
def test_a_failed_job_is_settled_once_it_runs_again(successor: Job) -> None:
    assert report(jobs=[job(**FAILED), successor], incidents=[crash(lost_s=None, cause="exception")]) == ([], [])


@pytest.mark.parametrize(
    ("facts", "advice"),
    [
        (FAILED, "keepstep retry job-llama"),
        ({"state": JobState.SUSPENDED, "stop": Stop(StopCause.NEEDS_ACTION)}, "keepstep resume job-llama"),
        ({"state": JobState.SUSPENDED, "stop": Stop(StopCause.JOB_COST_LIMIT, amount=5)}, "--max-cost"),
        ({"cost_limit": CostLimit(5, warned=True)}, "--max-cost"),
        ({"state": JobState.PENDING, "reason": "WaitingForNodes"}, "suitable nodes"),
        ({"state": JobState.RECOVERING, "reason": "StorageUnavailable"}, "storage"),
        ({"save_lag": SaveLag(overdue_since=NOW)}, "storage"),
        ({"pause": JobPause(NOW - 900, 5, reported_at=NOW - 300)}, "keepstep job stacks job-llama"),
    ],
)
def test_a_job_that_needs_a_person_says_what_to_do(facts: dict[str, Any], advice: str) -> None:
    (item,), _ = report(jobs=[job(**facts)])
    assert advice in item.message


@pytest.mark.parametrize(("cause_chars", "shows_remedy"), [(350, True), (5000, False)])
def test_a_failed_job_keeps_the_remedy_of_its_message_unless_that_is_huge(cause_chars: int, shows_remedy: bool) -> None:
    remedy = "Set resources.nodes to 2"
    (item,), _ = report(jobs=[job(**FAILED | {"message": f"{'x' * cause_chars}. {remedy}."})])
    assert (remedy in item.message) == shows_remedy


@pytest.mark.parametrize(
    "facts",
    [
        {"state": JobState.SUSPENDED, "stop": Stop(StopCause.SUSPEND)},
        {"state": JobState.PENDING, "reason": "WaitingForRoom"},
        {"state": JobState.CANCELLED, "pause": JobPause(NOW - 900, 5, reported_at=NOW - 300)},
        {"pause": JobPause(NOW - 20, 5, reported_at=NOW - 9000)},
    ],
)
def test_other_jobs_need_nobody(facts: dict[str, Any]) -> None:
    assert report(jobs=[job(**facts)]) == ([], [])


@pytest.mark.parametrize(
    ("reason", "age_s", "generation", "count"),
    [("StateNotSaved", 0, 0, 1), ("ResumeDiffers", 0, 0, 1), ("ResumeDiffers", 10**6, 0, 0), ("Diverged", 0, 0, 0), ("Diverged", 0, 1, 1)],
)
def test_a_recent_doubt_needs_a_person_unless_a_rollback_has_answered_it(reason: str, age_s: float, generation: int, count: int) -> None:
    rolled_back = job(protection=ProtectionState(rollbacks=(Rollback("non_finite", 1, 0, 5, 9),)))
    warning = JobEvent("job-llama", NOW - age_s, reason, "it is wrong", attempt=1, generation=generation)
    assert len(report(jobs=[rolled_back], warnings={"job-llama": [warning]})[0]) == count


def test_a_project_near_its_limit_needs_a_person() -> None:
    limit = replace(CostLimit(100).in_month(NOW), warned=True)
    (item,), _ = report(projects=[Project("vision", cost_limit=limit)])
    assert "keepstep project set vision" in item.message


@pytest.mark.parametrize(("command", "count"), [(["true"], 0), (["other"], 1)])
def test_only_the_same_command_replaces_a_failed_job(command: list[str], count: int) -> None:
    later = job("later", spec=make.spec(name="llama", command=command), created_at=NOW + 30)
    assert len(report(jobs=[job(**FAILED), later])[0]) == count


def test_a_repaired_node_asks_for_nothing() -> None:
    site = RepairableFleet()
    site.go_through_repair()
    needs, (item,) = report(site)
    assert (needs, item.message) == ([], "n0 is back in service. KeepStep repaired it (XID 79).")


def test_a_repair_does_not_hide_a_later_loss_of_the_node() -> None:
    site = RepairableFleet()
    site.go_through_repair()
    site.switch_off()
    site.switch_on()
    _, (item,) = report(site)
    assert item.message.endswith("KeepStep repaired it (XID 79). It also dropped out of the cluster.")


def test_a_folded_item_names_each_other_job_once() -> None:
    age_by_cause = {"agent_lost": 200, "launcher_lost": 100}  # users see both as node_lost
    incidents = [crash(name, at=NOW - age, cause=cause) for name in ("llama", "bert") for cause, age in age_by_cause.items()]
    _, (item,) = report(jobs=[job("llama"), job("bert")], incidents=incidents)
    assert item.message.endswith("llama resumed and lost 34 s. Likewise: bert.")


def test_a_folded_item_of_one_job_names_no_other() -> None:
    causes = ("launch_timeout", "cannot_prepare", "stale_state", "cannot_start")  # users see all as cannot_start
    incidents = [crash(at=NOW + 100 * number, cause=cause) for number, cause in enumerate(causes)]
    _, (item,) = report(jobs=[job()], incidents=incidents)
    assert item.message.endswith("llama resumed and lost 34 s.")


def test_a_bad_night_of_a_large_cluster_stays_one_screen() -> None:
    fleet = Fleet(128)
    fleet.reports |= {f"n{n}": HealthReport((fatal_fault(type=f"Rule{n % 10}"),), "", NOW) for n in range(40)}
    fleet.run_pass()
    jobs = [job(f"j{n}", **(FAILED if n < 500 else {})) for n in range(1000)]
    incidents = [crash(f"j{n}", cause=("signal", "hang", "network")[n % 3]) for n in range(500, 1000)]
    needs, handled = report(fleet, jobs=jobs, incidents=incidents)
    assert (len(needs), len(handled)) == (2, 3)
    assert max(len(item.message) for item in (*needs, *handled)) < 400
    assert len({node for item in needs for node in item.nodes}) == 40
    assert any("failed" in item.message for item in needs)
