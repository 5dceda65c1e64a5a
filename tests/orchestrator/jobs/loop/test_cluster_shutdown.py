"""`keepstep down` stops the groups before their cluster is ended, over the real store and a simulated cluster."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from orchestrator.jobs.loop import cluster_shutdown
from orchestrator.jobs.model.entities import GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.transitions import has_no_ranks_left
from tests.orchestrator.control_plane import Place
from tests.orchestrator.make import ROOTS, SILENT
from tests.simulation.group import SimGroup
from workers.contract.messages import GroupPhase
from workers.policy.checkpoints.final_checkpoint import SAVE_STALL_S


def trains(place: Place) -> tuple[Job, SimGroup]:
    """A job that no server looks at from now on."""
    job = place.submit(restart={"max_user_errors": 0})
    while place.service.job(job.id).state is not JobState.RUNNING:
        place.look()
    return job, place.cluster.groups[job.id, 1]


def go_on(place: Place, seconds: int = 1) -> None:
    for _ in range(seconds):
        place.clock.at += 1
        place.cluster.advance()


def down(place: Place, save: bool = True, responds: bool = True) -> list[str]:
    """Names those that still ran, as the command does."""
    fence = place.lease.require()
    assert cluster_shutdown.stop_jobs(place.store, place.cluster, fence, place.clock, ROOTS, save, lambda _: go_on(place)) is responds
    marked = cluster_shutdown.mark_taken_down(place.store, fence, place.clock)
    place.cluster.groups.clear()
    return [job.id for job in marked]


@pytest.mark.parametrize(("bug", "state", "reason"), [(False, JobState.SUCCEEDED, "Completed"), (True, JobState.FAILED, "UserError")])
def test_a_run_that_ended_while_no_server_watched_is_not_restarted(place: Place, bug: bool, state: JobState, reason: str) -> None:
    job, group = trains(place)
    if bug:
        group.rank_fails("bug", place.clock.now())
    go_on(place, 60)
    ended_at = group.report.ended_at
    assert down(place) == []
    place.look(3)
    ended = place.service.job(job.id)
    assert (ended.state, ended.reason, ended.attempt, ended.ended_at) == (state, reason, 1, ended_at)


@pytest.mark.slow
@pytest.mark.parametrize("save", [True, False], ids=["saves", "forced"])
def test_a_running_job_is_stopped_and_later_resumes_at_no_cost(place: Place, save: bool) -> None:
    job, _ = trains(place)
    go_on(place)
    assert down(place, save) == [job.id]
    stopped = place.service.job(job.id)
    assert (stopped.state, stopped.reason) == (JobState.RECOVERING, "TakenDown")
    assert stopped.best_step
    assert (f"checkpoint of step {stopped.best_step}, its last step" in stopped.message) is save
    assert ("its newest state was not saved" in stopped.message) is not save
    assert has_no_ranks_left(place.store.open_jobs()[1][job.id]) is save
    place.look(40)
    again = place.service.job(job.id)
    assert (again.state, again.attempt, again.failures) == (JobState.SUCCEEDED, 2, ())


@pytest.mark.slow
def test_down_waits_for_a_slow_write(place: Place) -> None:
    job, _ = trains(place)
    place.cluster.storage.write_s = 2 * SAVE_STALL_S
    go_on(place)
    down(place)
    assert "its last step" in place.service.job(job.id).message


@pytest.mark.slow
def test_the_next_server_completes_a_down_that_was_interrupted(place: Place) -> None:
    job, _ = trains(place)

    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        cluster_shutdown.stop_jobs(place.store, place.cluster, place.lease.require(), place.clock, ROOTS, True, interrupt)
    place.look(40)
    again = place.service.job(job.id)
    assert (again.state, again.attempt, again.failures) == (JobState.SUCCEEDED, 2, ())


def test_a_job_that_is_being_suspended_finishes_saving_and_stays_suspended(place: Place) -> None:
    job, _ = trains(place)
    go_on(place)
    place.service.suspend(job.id)
    assert down(place) == []
    place.look(10)
    rests = place.service.job(job.id)
    assert (rests.state, rests.stored_step) == (JobState.SUSPENDED, rests.best_step)


def test_a_silent_group_holds_up_the_down_only_briefly(place: Place) -> None:
    job, _ = trains(place)
    began = place.clock.now()
    place.cluster.observe = lambda keys, fence: dict.fromkeys(keys, SILENT)  # type: ignore[method-assign]
    assert down(place, responds=False) == [job.id]
    assert place.clock.now() - began == cluster_shutdown.RESPONSE_S
    assert "its newest state was not saved" in place.service.job(job.id).message


@pytest.mark.parametrize("silent", [True, False], ids=["its coordinator is just starting again", "its last state is being saved"])
def test_down_waits_for_a_group_that_is_about_to_report_its_end(place: Place, silent: bool) -> None:
    job, group = trains(place)
    go_on(place, 60)
    saving = GroupView(GroupPresence.PRESENT, replace(group.report, phase=GroupPhase.RUNNING, outcome=None, ended_at=None))
    answers, observe = [SILENT if silent else saving], place.cluster.observe

    def first_later(keys: Sequence[tuple[str, int]], fence: int | None) -> dict[tuple[str, int], GroupView]:
        return {(job.id, 1): answers.pop()} if answers else observe(keys, fence)

    place.cluster.observe = first_later  # type: ignore[method-assign]
    assert down(place) == []
    place.look(3)
    assert (place.service.job(job.id).state, place.service.job(job.id).attempt) == (JobState.SUCCEEDED, 1)


def test_down_cuts_short_a_suspend_that_waits_for_storage(place: Place) -> None:
    job, _ = trains(place)
    place.cluster.storage.away_until = place.clock.now() + 7200
    go_on(place)
    place.service.suspend(job.id)
    place.look(10)
    assert place.service.job(job.id).reason == "StorageUnavailable"
    began = place.clock.now()
    assert down(place) == []
    assert place.clock.now() - began < 60


@pytest.mark.slow
def test_down_says_if_it_finds_no_storage(place: Place) -> None:
    job, _ = trains(place)
    go_on(place)
    place.cluster.storage.away_until = place.clock.now() + 7200
    assert down(place) == [job.id]
    stopped = place.service.job(job.id)
    assert "could not be saved" in stopped.message
