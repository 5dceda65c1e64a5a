"""`keepstep down` stops the groups before their cluster is ended, over the real store and a simulated cluster."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from orchestrator.jobs.loop import cluster_shutdown
from orchestrator.jobs.model.entities import GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.transitions import has_no_ranks_left
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.make import ROOTS, SILENT
from tests.simulation.group import SimGroup
from workers.contract.messages import GroupPhase
from workers.policy.final_checkpoint import SAVE_STALL_S


def start_training(control_plane: SimulatedPlane) -> tuple[Job, SimGroup]:
    """A job that no server looks at from now on."""
    job = control_plane.submit(restart={"max_user_errors": 0})
    while control_plane.service.job(job.id).state is not JobState.RUNNING:
        control_plane.run_passes()
    return job, control_plane.cluster.groups[job.id, 1]


def advance_without_server(control_plane: SimulatedPlane, seconds: int = 1) -> None:
    for _ in range(seconds):
        control_plane.clock.at += 1
        control_plane.cluster.advance()


def run_down(control_plane: SimulatedPlane, save: bool = True, responds: bool = True) -> list[str]:
    """Do what `keepstep down` does. Return the ids of the jobs that still ran."""
    fence = control_plane.lease.require()
    assert (
        cluster_shutdown.stop_jobs(
            control_plane.store,
            control_plane.cluster,
            fence,
            control_plane.clock,
            ROOTS,
            save,
            lambda _: advance_without_server(control_plane),
        )
        is responds
    )
    marked = cluster_shutdown.mark_taken_down(control_plane.store, fence, control_plane.clock)
    control_plane.cluster.groups.clear()
    return [job.id for job in marked]


@pytest.mark.parametrize(("bug", "state", "reason"), [(False, JobState.SUCCEEDED, "Completed"), (True, JobState.FAILED, "UserError")])
def test_a_run_that_ended_while_no_server_watched_is_not_restarted(
    control_plane: SimulatedPlane, bug: bool, state: JobState, reason: str
) -> None:
    job, group = start_training(control_plane)
    if bug:
        group.rank_fails("bug", control_plane.clock.now())
    advance_without_server(control_plane, 60)
    ended_at = group.report.ended_at
    assert run_down(control_plane) == []
    control_plane.run_passes(3)
    ended = control_plane.service.job(job.id)
    assert (ended.state, ended.reason, ended.attempt, ended.ended_at) == (state, reason, 1, ended_at)


@pytest.mark.slow
@pytest.mark.parametrize("save", [True, False], ids=["saves", "forced"])
def test_a_running_job_is_stopped_and_later_resumes_at_no_cost(control_plane: SimulatedPlane, save: bool) -> None:
    job, _ = start_training(control_plane)
    advance_without_server(control_plane)
    assert run_down(control_plane, save) == [job.id]
    stopped = control_plane.service.job(job.id)
    assert (stopped.state, stopped.reason) == (JobState.RECOVERING, "TakenDown")
    assert stopped.best_step
    assert (f"checkpoint of step {stopped.best_step}, its last step" in stopped.message) is save
    assert ("its newest state was not saved" in stopped.message) is not save
    assert has_no_ranks_left(control_plane.store.open_jobs()[1][job.id]) is save
    control_plane.run_passes(40)
    again = control_plane.service.job(job.id)
    assert (again.state, again.attempt, again.failures) == (JobState.SUCCEEDED, 2, ())


@pytest.mark.exhaustive
def test_down_waits_for_a_slow_write(control_plane: SimulatedPlane) -> None:
    job, _ = start_training(control_plane)
    control_plane.cluster.storage.write_s = 2 * SAVE_STALL_S
    advance_without_server(control_plane)
    run_down(control_plane)
    assert "its last step" in control_plane.service.job(job.id).message


@pytest.mark.slow
def test_the_next_server_completes_a_down_that_was_interrupted(control_plane: SimulatedPlane) -> None:
    job, _ = start_training(control_plane)

    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        cluster_shutdown.stop_jobs(
            control_plane.store, control_plane.cluster, control_plane.lease.require(), control_plane.clock, ROOTS, True, interrupt
        )
    control_plane.run_passes(40)
    again = control_plane.service.job(job.id)
    assert (again.state, again.attempt, again.failures) == (JobState.SUCCEEDED, 2, ())


def test_a_job_that_is_being_suspended_finishes_saving_and_stays_suspended(control_plane: SimulatedPlane) -> None:
    job, _ = start_training(control_plane)
    advance_without_server(control_plane)
    control_plane.service.suspend(job.id)
    assert run_down(control_plane) == []
    control_plane.run_passes(10)
    rests = control_plane.service.job(job.id)
    assert (rests.state, rests.stored_step) == (JobState.SUSPENDED, rests.best_step)


def test_a_silent_group_holds_up_the_down_only_briefly(control_plane: SimulatedPlane) -> None:
    job, _ = start_training(control_plane)
    began = control_plane.clock.now()
    control_plane.cluster.observe = lambda keys, fence: dict.fromkeys(keys, SILENT)  # type: ignore[method-assign]
    assert run_down(control_plane, responds=False) == [job.id]
    assert control_plane.clock.now() - began == cluster_shutdown.RESPONSE_S
    assert "its newest state was not saved" in control_plane.service.job(job.id).message


@pytest.mark.parametrize("silent", [True, False], ids=["its coordinator is just starting again", "its last state is being saved"])
def test_down_waits_for_a_group_that_is_about_to_report_its_end(control_plane: SimulatedPlane, silent: bool) -> None:
    job, group = start_training(control_plane)
    advance_without_server(control_plane, 60)
    saving = GroupView(GroupPresence.PRESENT, replace(group.report, phase=GroupPhase.RUNNING, outcome=None, ended_at=None))
    answers, observe = [SILENT if silent else saving], control_plane.cluster.observe

    def first_later(keys: Sequence[tuple[str, int]], fence: int | None) -> dict[tuple[str, int], GroupView]:
        return {(job.id, 1): answers.pop()} if answers else observe(keys, fence)

    control_plane.cluster.observe = first_later  # type: ignore[method-assign]
    assert run_down(control_plane) == []
    control_plane.run_passes(3)
    assert (control_plane.service.job(job.id).state, control_plane.service.job(job.id).attempt) == (JobState.SUCCEEDED, 1)


def test_down_cuts_short_a_suspend_that_waits_for_storage(control_plane: SimulatedPlane) -> None:
    job, _ = start_training(control_plane)
    control_plane.cluster.storage.away_until = control_plane.clock.now() + 7200
    advance_without_server(control_plane)
    control_plane.service.suspend(job.id)
    control_plane.run_passes(10)
    assert control_plane.service.job(job.id).reason == "StorageUnavailable"
    began = control_plane.clock.now()
    assert run_down(control_plane) == []
    assert control_plane.clock.now() - began < 60


@pytest.mark.slow
def test_down_says_if_it_finds_no_storage(control_plane: SimulatedPlane) -> None:
    job, _ = start_training(control_plane)
    advance_without_server(control_plane)
    control_plane.cluster.storage.away_until = control_plane.clock.now() + 7200
    assert run_down(control_plane) == [job.id]
    stopped = control_plane.service.job(job.id)
    assert "could not be saved" in stopped.message
