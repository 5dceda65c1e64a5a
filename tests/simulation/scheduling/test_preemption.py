"""Server and coordinators together make room: no step is lost, whatever dies in between."""

from typing import Any

import pytest

from orchestrator.accounts.model import Project
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.inactive_jobs import run_deadline
from orchestrator.jobs.spec.errors import InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.simulation.driver import ENDLESS, Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import (
    active_node_ids,
    best_step,
    event_messages,
    fault_free_run,
    held_nodes,
    job,
    lost_steps,
    rank_starts,
    start_training,
    stored_step,
    submit,
    wait_for_recovery,
    wait_until,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def run() -> Run:
    return fault_free_run(nodes=2)


def train_until_preemptible(run: Run, script: str = "replicated", **resources: Any) -> SimGroup:
    group = start_training(run, script, **resources)
    run.wait(run.rules.min_run_s, stride_s=30)
    run.wait(5)
    return group


def assert_lost_nothing(run: Run, group: SimGroup) -> None:
    assert job(run).state is JobState.PENDING
    assert stored_step(run) == best_step(run)
    assert job(run).failures == ()
    assert not any(rank.exit_code is not None for rank in group.ranks), "the code after its loop has run"


def test_a_victim_saves_its_last_step_waits_and_continues(run: Run) -> None:
    group = train_until_preemptible(run, nodes=2)
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: job(run, 1).state is JobState.RUNNING)
    assert_lost_nothing(run, group)
    step = job(run).best_step
    why = f"{run.jobs[1]} of project default needs the room"
    assert event_messages(run, 0, "Preempted") == [
        f"preempted, because {why}; it continues from the checkpoint of step {step}, its last step"
    ]
    assert event_messages(run, 1, "Preempting") == [f"to make room, {run.jobs[0]} of project default saves and waits"]
    assert [entry.action for entry in run.store.audit.page({}, None, 9, None)[0]] == ["Preempted", "Preempting"]
    run.service.cancel(run.jobs[1])
    wait_for_recovery(run)
    assert lost_steps(run) == 0


@pytest.mark.parametrize("dies", ["server before", "server after", "coordinator"])
@pytest.mark.parametrize("seconds", [pytest.param(n, marks=[pytest.mark.exhaustive] * (n != 3)) for n in range(1, 10)])
def test_a_preemption_loses_nothing_whenever_server_or_coordinator_dies(run: Run, dies: str, seconds: int) -> None:
    group = train_until_preemptible(run, nodes=2)
    submit(run, nodes=2, priority=90)
    run.wait(seconds)
    if dies == "coordinator":
        group.coordinator.dies(run.clock.now(), back_in=2.0, forgets=False)
    else:
        run.store.crash = dies.removeprefix("server ")
    wait_until(run, lambda: job(run, 1).state is JobState.RUNNING)
    assert_lost_nothing(run, group)
    assert job(run).attempt == 1


def test_a_victim_that_cannot_save_keeps_running_and_another_one_goes(run: Run) -> None:
    other, group = start_training(run, nodes=1), train_until_preemptible(run, nodes=1)
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: group.is_asked_to_pause)
    run.cluster.storage.full = {run.jobs[1]}
    wait_until(run, lambda: job(run, 2).state is JobState.RUNNING)
    assert_lost_nothing(run, other)
    assert (job(run, 1).state, job(run, 1).attempt, job(run, 1).failures) == (JobState.RUNNING, 1, ())
    assert lost_steps(run, 1) == 0


def test_a_victim_whose_checkpoints_fail_is_not_even_paused(run: Run) -> None:
    train_until_preemptible(run, nodes=2)
    run.cluster.storage.full = {run.jobs[0]}
    wait_until(run, lambda: event_messages(run, 0, "CheckpointFailed"))
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: job(run).scheduling.stays_until and job(run, 1).scheduling.claim is None)
    assert len(rank_starts(run)) == 1
    assert job(run, 1).state is JobState.PENDING


def test_the_victim_stays_if_the_other_job_is_cancelled_in_time(run: Run) -> None:
    group = train_until_preemptible(run, nodes=2)
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: group.is_asked_to_pause)
    run.service.cancel(run.jobs[1])
    wait_for_recovery(run)
    assert job(run).attempt == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(("verb", "state"), [("cancel", JobState.CANCELLED), ("suspend", JobState.SUSPENDED)])
def test_the_users_request_wins_over_a_preemption(run: Run, verb: str, state: JobState) -> None:
    group = train_until_preemptible(run, nodes=2)
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: group.is_asked_to_pause)
    getattr(run.service, verb)(run.jobs[0])
    wait_until(run, lambda: job(run).state is state and job(run, 1).state is JobState.RUNNING)


def test_a_job_is_not_preempted_before_it_has_shown_that_it_can_resume(run: Run) -> None:
    run.cluster.storage.full = {"job-000000000000"}
    train_until_preemptible(run, nodes=2)
    submit(run, nodes=1, priority=90)
    run.wait(60)
    assert (job(run).preemptible, event_messages(run, 1, "Preempting")) == (False, [])


@pytest.mark.exhaustive
def test_the_wait_of_a_victim_is_not_run_time(run: Run) -> None:
    spec = {"name": "a", "framework": "plain", "command": ["train", str(ENDLESS)], "resources": {"nodes": 2, "cpus_per_node": 4}}
    run.submit(spec | {"timeouts": {"run_hours": 0.15}})
    wait_until(run, lambda: job(run).preemptible)
    limit = run_deadline(job(run)) or 0.0
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: run.clock.now() > limit + 30, 900)
    run.service.cancel(run.jobs[1])
    wait_until(run, lambda: job(run).state is JobState.RUNNING)
    assert (run_deadline(job(run)) or 0.0) > run.clock.now() + 60


def test_an_elastic_victim_is_suspended_starts_small_and_grows_back(run: Run) -> None:
    train_until_preemptible(run, "elastic", nodes=2, min_nodes=1)
    submit(run, nodes=1, priority=90)
    wait_until(run, lambda: job(run, 1).state is JobState.RUNNING)
    wait_until(run, lambda: job(run).attempt == 2 and job(run).state is JobState.RUNNING)
    assert len(active_node_ids(run)) == 1
    run.service.cancel(run.jobs[1])
    wait_for_recovery(run)
    assert len(active_node_ids(run)) == 2
    assert lost_steps(run) == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(("script", "attempt"), [("elastic", 1), ("replicated", 2)])
def test_a_job_starts_small_and_grows_unless_its_script_forbids_it(run: Run, script: str, attempt: int) -> None:
    start_training(run, nodes=1, preemptible=False)
    submit(run, script, nodes=2, min_nodes=1)
    wait_until(run, lambda: job(run, 1).state is JobState.RUNNING or len(event_messages(run, 1, "Queued")) > 1)
    assert (job(run, 1).failures, job(run, 1).checkpoint_step) == ((), None)
    run.service.cancel(run.jobs[0])
    wait_until(run, lambda: len(active_node_ids(run, 1)) == 2 and job(run, 1).state is JobState.RUNNING)
    assert job(run, 1).attempt == attempt


@pytest.mark.parametrize(("nodes", "attempt_goes_on"), [(1, True), (2, False)])
def test_before_a_deadline_a_job_moves_or_else_saves(run: Run, nodes: int, attempt_goes_on: bool) -> None:
    group = start_training(run, nodes=nodes, preemptible=False)
    run.cluster.draining, run.cluster.deadlines = {"node0"}, {"node0": (deadline := run.clock.now() + 30)}
    wait_until(run, lambda: "node0" not in held_nodes(run))
    assert (run.clock.now() < deadline, group.report.outcome is None) == (True, attempt_goes_on)
    if not attempt_goes_on:
        wait_until(run, lambda: event_messages(run, 0, "Preempted"))
        assert_lost_nothing(run, group)


@pytest.mark.exhaustive
def test_a_distant_deadline_lets_a_job_train_until_shortly_before(run: Run) -> None:
    group = start_training(run, nodes=2)
    run.cluster.draining, run.cluster.deadlines = {"node0"}, {"node0": (deadline := run.clock.now() + 280)}
    wait_until(run, lambda: group.report.outcome)
    assert deadline - 170 < run.clock.now() < deadline


@pytest.fixture
def run_with_quotas(run: Run) -> Run:
    """Two projects, each with a quota of one node."""
    run.cluster.labels = {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    for name in "ab":
        run.store.projects.save(Project(name, {"any": 4}, limit=8), ())
    return run


def gpu_job(project: str, nodes: int = 1, **fields: Any) -> JobSpec:
    resources = {"nodes": nodes, "gpus_per_node": 4}
    return JobSpec.model_validate(
        {"name": "a", "framework": "plain", "command": ["x"], "project": project, "resources": resources} | fields
    )


@pytest.mark.parametrize(
    ("spec", "field", "part"),
    [
        (gpu_job("a", 2), "preemptible", "needs 8 GPUs, but project a has a quota of 4 GPUs"),
        (gpu_job("a", 3, preemptible=True), "resources", "has a limit of 8"),
        (gpu_job("c"), "project", "there is no project c; projects: a, b, default"),
    ],
)
def test_what_can_never_run_is_refused_at_submit(run_with_quotas: Run, spec: JobSpec, field: str, part: str) -> None:
    with pytest.raises(InvalidSpecError) as refused:
        run_with_quotas.submission.submit(spec, None, "")
    assert [(problem.field, part in problem.message) for problem in refused.value.problems] == [(field, True)]


def test_a_job_that_waits_for_a_replacement_saves_before_its_other_node_goes(run: Run) -> None:
    group = start_training(run, nodes=2)
    run.cluster.down = {"node0"}
    wait_until(run, lambda: group.report.nodes.missing)
    run.cluster.draining, run.cluster.deadlines = {"node1"}, {"node1": (deadline := run.clock.now() + 120)}
    wait_until(run, lambda: job(run).state is JobState.PENDING)
    assert run.clock.now() < deadline
    assert job(run).checkpoint_step >= job(run).best_step - 1


@pytest.mark.exhaustive
def test_a_drain_does_not_let_a_job_grow_beyond_its_limit() -> None:
    run = fault_free_run(nodes=5)
    run.cluster.labels = {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    run.store.projects.save(Project("a", {"any": 4}, limit=4), ())
    start_training(run, "elastic", project="a", gpus_per_node=4, nodes=4, min_nodes=1, preemptible=False)
    run.cluster.draining = {"node0"}
    run.wait(60)
    assert held_nodes(run) == ["node1"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("meanwhile", ["trains", "waits", "is suspended"])
def test_a_job_without_storage_makes_room_after_two_hours(run: Run, meanwhile: str) -> None:
    group, began = start_training(run, nodes=2), run.clock.now()
    run.cluster.storage.away_until = began + 86_400
    if meanwhile == "waits":
        group.rank_fails("bug", began)
    elif meanwhile == "is suspended":
        run.service.suspend(run.jobs[0])
    submit(run, nodes=2, priority=90)
    wait_until(run, lambda: job(run, 1).attempt, 3 * 3600)
    assert run.clock.now() > began + 2 * 3600
    assert job(run).state is (JobState.SUSPENDED if meanwhile == "is suspended" else JobState.PENDING)
    assert job(run).failures == ()
