"""A bug in a rule stops neither other jobs nor a cancel."""

import pkgutil
from collections.abc import Callable
from typing import Any

import pytest

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.plan import PAUSE_S
from tests.orchestrator.control_plane import SimulatedPlane

BreakRule = Callable[[str, Job], None]
ENDLESS = ["train", "100000"]
PLACE_JOB = "jobs.rules.lifecycle.inactive_jobs.place_job"
QUEUE_RULES = ["jobs.rules.plan.find_cost_stop", "scheduling.rules.queue.build_waiting_request", PLACE_JOB]
RUNNING_RULES = [
    "jobs.rules.lifecycle.transitions.decide_job",
    "scheduling.rules.queue.build_running_request",
    "scheduling.rules.queue.build_running_job",
    "scheduling.rules.grants.node_report",
    "jobs.rules.plan.watch_pause",
]


@pytest.fixture
def running_job(control_plane: SimulatedPlane) -> Job:
    job = control_plane.submit(command=ENDLESS)
    assert reaches(control_plane, job, JobState.RUNNING)
    return job


@pytest.fixture
def break_rule(monkeypatch: pytest.MonkeyPatch) -> BreakRule:
    def patch(name: str, job: Job) -> None:
        rule = pkgutil.resolve_name(f"orchestrator.{name}")

        def raise_for_job(job_or_update: Any, *others: Any) -> Any:
            if getattr(job_or_update, "job", job_or_update).id == job.id:
                raise RuntimeError("a bug")
            return rule(job_or_update, *others)

        monkeypatch.setattr(f"orchestrator.{name}", raise_for_job)

    return patch


def reaches(control_plane: SimulatedPlane, job: Job, state: JobState) -> bool:
    for _ in range(40):
        control_plane.run_passes()
        if control_plane.service.job(job.id).state is state:
            return True
    return False


@pytest.mark.parametrize("rule", QUEUE_RULES)
def test_a_broken_waiting_job_leaves_the_only_node_to_the_next(control_plane: SimulatedPlane, break_rule: BreakRule, rule: str) -> None:
    whole_node = {"cpus_per_node": control_plane.cluster.nodes()[0].cpus}
    break_rule(rule, control_plane.submit(resources=whole_node))
    assert reaches(control_plane, control_plane.submit(resources=whole_node), JobState.RUNNING)


@pytest.mark.parametrize("rule", QUEUE_RULES)
def test_a_broken_waiting_job_can_be_cancelled(control_plane: SimulatedPlane, break_rule: BreakRule, rule: str) -> None:
    job = control_plane.submit()
    break_rule(rule, job)
    control_plane.run_passes()
    control_plane.service.cancel(job.id)
    assert reaches(control_plane, job, JobState.CANCELLED)


def test_a_job_starts_once_its_rule_works_again(
    control_plane: SimulatedPlane, break_rule: BreakRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = control_plane.submit()
    break_rule(PLACE_JOB, job)
    control_plane.run_passes()
    monkeypatch.undo()
    control_plane.run_passes(seconds=PAUSE_S)
    assert reaches(control_plane, job, JobState.RUNNING)


@pytest.mark.parametrize("rule", RUNNING_RULES)
def test_a_broken_running_job_is_logged_while_others_start(
    control_plane: SimulatedPlane, running_job: Job, break_rule: BreakRule, rule: str, caplog: pytest.LogCaptureFixture
) -> None:
    break_rule(rule, running_job)
    assert reaches(control_plane, control_plane.submit(), JobState.RUNNING)
    assert {record.job for record in caplog.records if "a bug" in record.message and record.job} == {running_job.id}


@pytest.mark.parametrize("rule", RUNNING_RULES)
def test_a_broken_running_job_can_be_cancelled(control_plane: SimulatedPlane, running_job: Job, break_rule: BreakRule, rule: str) -> None:
    break_rule(rule, running_job)
    control_plane.service.cancel(running_job.id)
    assert reaches(control_plane, running_job, JobState.CANCELLED)
    assert not control_plane.cluster.groups


def test_other_decisions_are_saved_if_the_scheduler_raises(
    control_plane: SimulatedPlane, running_job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("orchestrator.scheduling.rules.queue.schedule_jobs", lambda *_: 1 / 0)
    control_plane.submit()
    control_plane.service.cancel(running_job.id)
    assert reaches(control_plane, running_job, JobState.CANCELLED)
