"""Server and coordinators together make room: no step is lost, whatever dies in between."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from orchestrator.core.lifecycle.inactive_jobs import run_deadline
from orchestrator.core.model.entities import Job
from orchestrator.core.model.projects import Project
from orchestrator.core.model.states import JobState
from orchestrator.core.model.workloads import SchedulerConfig
from orchestrator.core.spec.errors import InvalidSpecError
from orchestrator.core.spec.job_spec import JobSpec
from tests.simulation.driver import ENDLESS, Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import submit, training, trains_again, until
from workers.policy.model.group import CoordinatorState

pytestmark = pytest.mark.slow


@pytest.fixture
def run() -> Iterator[Run]:
    run = Run(seed=1, nodes=2, cuts_off=True, rules=SchedulerConfig(min_run_s=5.0))
    run.dice.faults = False
    yield run
    run.engine.dispose()


def job(run: Run, number: int) -> Job:
    return run.job(run.jobs[number])


def messages(run: Run, number: int, reason: str) -> list[str]:
    return [event.message for event in run.store.events(run.jobs[number], 200, None)[0] if event.reason == reason]


def assert_lost_nothing(run: Run, group: SimGroup) -> None:
    victim = job(run, 0)
    assert (victim.state, victim.checkpoint_step, victim.failures) == (JobState.PENDING, victim.best_step, ())
    assert not any(rank.exit_code is not None for rank in group.group.ranks), "the code after its loop has run"


def test_a_victim_saves_its_last_step_waits_and_continues(run: Run) -> None:
    group = training(run, nodes=2)
    submit(run, nodes=1, priority=90)
    until(run, lambda: job(run, 1).state is JobState.RUNNING)
    assert_lost_nothing(run, group)
    step = job(run, 0).best_step
    why = f"{run.jobs[1]} of project default needs the room"
    assert messages(run, 0, "Preempted") == [f"preempted, because {why}; it continues from the checkpoint of step {step}, its last step"]
    assert messages(run, 1, "Preempting") == [f"to make room, {run.jobs[0]} of project default saves and waits"]
    assert [entry.action for entry in run.store.audit.page({}, None, 9, None)[0]] == ["Preempted", "Preempting"]
    run.service.cancel(run.jobs[1])
    until(run, lambda: (run.jobs[0], 2) in run.cluster.groups and run.cluster.groups[run.jobs[0], 2].group.generation.has_progressed)
    assert run.cluster.groups[run.jobs[0], 2].group.restore.step == step


@pytest.mark.parametrize("dies", ["server before", "server after", "coordinator"])
@pytest.mark.parametrize("seconds", range(10))
def test_a_death_in_any_phase_changes_nothing(run: Run, dies: str, seconds: int) -> None:
    group = training(run, nodes=2)
    submit(run, nodes=2, priority=90)
    at = run.clock.now() + seconds
    until(run, lambda: run.clock.now() >= at)
    if dies == "coordinator":
        group.coordinator_dies(run.clock.now(), back_in=2.0, forgets=False)
    else:
        run.store.crash = dies.removeprefix("server ")
    until(run, lambda: job(run, 1).state is JobState.RUNNING)
    assert_lost_nothing(run, group)
    assert job(run, 0).attempt == 1


def test_a_victim_that_cannot_save_keeps_running_and_another_one_goes(run: Run) -> None:
    other, group = training(run, nodes=1), training(run, nodes=1)
    submit(run, nodes=1, priority=90)
    until(run, lambda: group.group.generation.move)
    run.cluster.storage.full = {run.jobs[1]}
    until(run, lambda: job(run, 2).state is JobState.RUNNING)
    assert_lost_nothing(run, other)
    assert (job(run, 1).state, job(run, 1).attempt, job(run, 1).failures) == (JobState.RUNNING, 1, ())
    assert any("cannot save its state, so it keeps running: step" in text for text in messages(run, 1, "NodesChanging"))
    assert any(text.endswith("0 steps lost") for text in messages(run, 1, "Restoring"))


def test_a_victim_whose_checkpoints_fail_is_not_even_paused(run: Run) -> None:
    group = training(run, nodes=2)
    run.cluster.storage.full = {run.jobs[0]}
    until(run, lambda: group.group.checkpointing.failures)
    submit(run, nodes=1, priority=90)
    until(run, lambda: job(run, 0).turn.stays_until and job(run, 1).turn.claim is None)
    assert (group.group.generation.number, job(run, 1).state) == (0, JobState.PENDING)


def test_the_victim_stays_if_the_other_job_is_cancelled_in_time(run: Run) -> None:
    group = training(run, nodes=2)
    submit(run, nodes=1, priority=90)
    until(run, lambda: group.group.generation.move)
    run.service.cancel(run.jobs[1])
    trains_again(run, group)
    assert (job(run, 0).attempt, group.group.result.outcome, group.group.membership.vacate) == (1, None, None)


@pytest.mark.parametrize(("verb", "state"), [("cancel", JobState.CANCELLED), ("suspend", JobState.SUSPENDED)])
def test_the_users_request_wins_over_a_preemption(run: Run, verb: str, state: JobState) -> None:
    group = training(run, nodes=2)
    submit(run, nodes=1, priority=90)
    until(run, lambda: group.group.stage is CoordinatorState.SAVING or group.group.generation.move)
    getattr(run.service, verb)(run.jobs[0])
    until(run, lambda: job(run, 0).state is state and job(run, 1).state is JobState.RUNNING)


def test_a_job_is_not_preempted_before_it_has_shown_that_it_can_resume(run: Run) -> None:
    run.cluster.storage.full = {"job-000000000000"}
    training(run, nodes=2)
    submit(run, nodes=1, priority=90)
    at = run.clock.now() + 60
    until(run, lambda: run.clock.now() > at)
    assert (job(run, 0).preemptible, messages(run, 1, "Preempting")) == (False, [])


def test_the_wait_of_a_victim_is_not_run_time(run: Run) -> None:
    spec = {"name": "a", "framework": "plain", "command": ["train", str(ENDLESS)], "resources": {"nodes": 2, "cpus_per_node": 4}}
    run.submit(spec | {"timeouts": {"run_hours": 0.05}})
    until(run, lambda: job(run, 0).preemptible)
    limit = run_deadline(job(run, 0)) or 0.0
    submit(run, nodes=1, priority=90)
    until(run, lambda: run.clock.now() > limit + 30)
    run.service.cancel(run.jobs[1])
    until(run, lambda: job(run, 0).state is JobState.RUNNING)
    assert (run_deadline(job(run, 0)) or 0.0) > run.clock.now() + 60


def test_an_elastic_victim_shrinks_and_grows_back(run: Run) -> None:
    group = training(run, "elastic", nodes=2, min_nodes=1)
    submit(run, nodes=1, priority=90)
    until(run, lambda: job(run, 1).state is JobState.RUNNING and group.group.generation.has_progressed)
    assert len(group.group.spec.nodes) == 1
    run.service.cancel(run.jobs[1])
    until(run, lambda: len(group.group.spec.nodes) == 2 and group.group.generation.has_progressed)
    resumed = [text for text in messages(run, 0, "Restoring") if text.startswith("training continues")]
    assert [text.rpartition("; ")[2] for text in resumed] == ["0 steps lost"] * 2


def test_a_victim_moves_to_a_gap(run: Run) -> None:
    group = training(run, nodes=1, cpus_per_node=2)
    training(run, nodes=1, cpus_per_node=2, preemptible=False)
    training(run, nodes=1, cpus_per_node=2, preemptible=False)
    run.service.cancel(run.jobs[1])
    until(run, lambda: job(run, 1).state.final)
    submit(run, nodes=1, priority=90)
    until(run, lambda: job(run, 3).state is JobState.RUNNING)
    assert (job(run, 0).attempt, [place.node_id for place in group.group.spec.nodes]) == (1, ["node1"])


@pytest.mark.parametrize(("script", "attempt"), [("elastic", 1), ("replicated", 2)])
def test_a_job_starts_small_and_grows_unless_its_script_forbids_it(run: Run, script: str, attempt: int) -> None:
    training(run, nodes=1, preemptible=False)
    submit(run, script, nodes=2, min_nodes=1)
    until(run, lambda: job(run, 1).state is JobState.RUNNING or messages(run, 1, "TooFewNodes"))
    assert (job(run, 1).failures, job(run, 1).checkpoint_step) == ((), None)
    run.service.cancel(run.jobs[0])
    until(
        run,
        lambda: (
            (group := run.cluster.groups.get((run.jobs[1], attempt)))
            and len(group.group.spec.nodes) == 2
            and group.group.generation.has_progressed
        ),
    )


@pytest.mark.parametrize(("nodes", "attempt_goes_on"), [(1, True), (2, False)])
def test_before_a_deadline_a_job_moves_or_else_saves(run: Run, nodes: int, attempt_goes_on: bool) -> None:
    group = training(run, nodes=nodes, preemptible=False)
    run.cluster.draining, run.cluster.deadlines = {"node0"}, {"node0": (deadline := run.clock.now() + 30)}
    until(run, lambda: "node0" not in {agent.node_id for each in run.cluster.groups.values() for agent in each.reserved})
    assert (run.clock.now() < deadline, group.group.result.outcome is None) == (True, attempt_goes_on)
    if not attempt_goes_on:
        until(run, lambda: messages(run, 0, "Preempted"))
        assert_lost_nothing(run, group)


def test_a_distant_deadline_lets_a_job_train_until_shortly_before(run: Run) -> None:
    group = training(run, nodes=2)
    run.cluster.draining, run.cluster.deadlines = {"node0"}, {"node0": (deadline := run.clock.now() + 280)}
    until(run, lambda: group.group.result.outcome)
    assert deadline - 170 < run.clock.now() < deadline


@pytest.fixture
def gpus(run: Run) -> Run:
    """Two projects, each with a quota of one node."""
    run.cluster.labels = {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    for name in "ab":
        run.store.projects.save(Project(name, {"any": 4}, limit=8), ())
    return run


def asks(project: str, nodes: int = 1, **fields: Any) -> JobSpec:
    resources = {"nodes": nodes, "gpus_per_node": 4}
    return JobSpec.model_validate(
        {"name": "a", "framework": "plain", "command": ["x"], "project": project, "resources": resources} | fields
    )


def test_a_plan_names_the_quota_the_victim_and_the_start_and_the_owner_gets_it(gpus: Run) -> None:
    for _ in range(2):
        training(gpus, project="a", gpus_per_node=4)
    until(gpus, lambda: "minimum run" not in gpus.planner.plan(asks("b")).message)
    plan = gpus.planner.plan(asks("b"))
    assert (
        f"to make room, {gpus.jobs[1]} of project a saves and waits; it fits into the quota of project b, which is 4 GPUs" in plan.message
    )
    assert gpus.clock.now() < plan.estimated_start_at < gpus.clock.now() + 10
    training(gpus, project="b", gpus_per_node=4)
    assert [job(gpus, number).state for number in range(3)] == [JobState.RUNNING, JobState.PENDING, JobState.RUNNING]
    behind = f"project a has a quota of 4 GPUs, so the job borrows; behind {gpus.jobs[1]}; position 2 in the queue"
    assert gpus.planner.plan(asks("a", preemptible=True)).message.endswith(behind)
    assert "has no quota, and too few GPUs are outside" in gpus.planner.plan(asks("default")).message


@pytest.mark.parametrize(
    ("spec", "field", "part"),
    [
        (asks("a", 2), "preemptible", "needs 8 GPUs, but project a has a quota of 4 GPUs"),
        (asks("a", 3, preemptible=True), "resources", "has a limit of 8"),
        (asks("c"), "project", "there is no project c; projects: a, b, default"),
    ],
)
def test_what_can_never_run_is_refused_at_submit(gpus: Run, spec: JobSpec, field: str, part: str) -> None:
    with pytest.raises(InvalidSpecError) as refused:
        gpus.submission.submit(spec, None, "")
    assert [(problem.field, part in problem.message) for problem in refused.value.problems] == [(field, True)]


def test_a_job_that_waits_for_a_replacement_saves_before_its_other_node_goes(run: Run) -> None:
    group = training(run, nodes=2)
    run.cluster.down = {"node0"}
    until(run, lambda: group.group.stage is CoordinatorState.REPLACING)
    run.cluster.draining, run.cluster.deadlines = {"node1"}, {"node1": (deadline := run.clock.now() + 120)}
    until(run, lambda: job(run, 0).state is JobState.PENDING)
    assert run.clock.now() < deadline
    assert job(run, 0).checkpoint_step >= job(run, 0).best_step - 1


def test_a_drain_does_not_let_a_job_grow_beyond_its_limit() -> None:
    run = Run(seed=1, nodes=5, cuts_off=True, rules=SchedulerConfig(min_run_s=5.0))
    run.dice.faults, run.cluster.labels = False, {node: {"gpu_type": "H100"} for node in run.cluster.node_ids}
    run.store.projects.save(Project("a", {"any": 4}, limit=4), ())
    group = training(run, "elastic", project="a", gpus_per_node=4, nodes=4, min_nodes=1, preemptible=False)
    run.cluster.draining, began = {"node0"}, run.clock.now()
    until(run, lambda: run.clock.now() > began + 60)
    assert [place.node_id != "node0" for place in group.group.members] == [True]
    run.engine.dispose()


def test_a_measured_switch_lengthens_the_minimum_run_and_a_victim_keeps_its_age(run: Run) -> None:
    training(run, nodes=2)
    until(run, lambda: job(run, 0).turn.can_resume)
    turn, created_at = job(run, 0).turn, job(run, 0).created_at
    assert min(turn.save_s, turn.restore_s) > 0
    assert run.rules.min_run_for(60.0) == 4 * run.rules.min_run_s
    submit(run, nodes=2, priority=90)
    until(run, lambda: job(run, 1).state is JobState.RUNNING)
    submit(run, nodes=2)
    until(run, lambda: f"behind {run.jobs[0]}" in job(run, 2).message)
    assert job(run, 0).created_at == created_at


@pytest.mark.parametrize("meanwhile", ["trains", "waits", "is suspended"])
def test_a_job_without_storage_makes_room_in_the_end(run: Run, monkeypatch: pytest.MonkeyPatch, meanwhile: str) -> None:
    for name, seconds in {"preemptibility.EXCUSED_S": 25, "preemptibility.REFUSED_S": 15, "transitions.FINAL_SAVE_S": 1}.items():
        monkeypatch.setattr(f"orchestrator.core.lifecycle.{name}", seconds)
    group, began = training(run, nodes=2), run.clock.now()
    run.cluster.storage.away_until = began + 3600
    if meanwhile == "waits":
        group.rank_fails("bug", began)
    elif meanwhile == "is suspended":
        run.service.suspend(run.jobs[0])
    submit(run, nodes=2, priority=90)
    until(run, lambda: run.clock.now() > began + 24)
    assert (group.group.end_request is None) == (meanwhile != "is suspended")
    until(run, lambda: job(run, 1).attempt)
    (text,) = messages(run, 0, "Suspended" if meanwhile == "is suspended" else "Preempted")
    assert "keep its snapshots" in text
    assert ("unable to save its state for 2 h" in text) == (meanwhile != "is suspended")
    step, run.cluster.storage.away_until = job(run, 0).best_step, 0.0
    run.service.cancel(run.jobs[1])
    if meanwhile == "is suspended":
        run.service.resume(run.jobs[0])
    until(run, lambda: job(run, 0).state is JobState.RUNNING)
    assert (run.cluster.groups[run.jobs[0], 2].group.restore.reached_step, job(run, 0).failures) == (step, ())
