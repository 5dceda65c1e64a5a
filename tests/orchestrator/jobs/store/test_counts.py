"""Counts over all jobs, on both databases."""

from dataclasses import replace

from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import FENCE, T0, checkpoint, new_job, submitted


def test_figures_are_those_of_the_rows(store: SqlStore) -> None:
    lost, _ = (store.add_job(new_job(number), submitted(new_job(number)), None, "h")[0] for number in range(2))
    store.save_update(
        JobUpdate(replace(lost, state=JobState.RUNNING, unreachable_since=T0), None, checkpoints=(checkpoint(lost, 16),)), FENCE
    )
    figures = store.figures()
    assert figures.jobs == {**dict.fromkeys(JobState, 0), JobState.RUNNING: 1, JobState.PENDING: 1}
    assert (figures.checkpoints, figures.unreachable) == (1, 1)


def test_figures_date_the_oldest_wait_and_each_running_jobs_last_checkpoint(store: SqlStore) -> None:
    jobs = [store.add_job(replace(new_job(number), created_at=T0), submitted(new_job(number)), None, "h")[0] for number in range(4)]
    rows = [(JobState.RUNNING, 20, (8, 16)), (JobState.RUNNING, 20, ()), (JobState.RUNNING, None, ()), (JobState.PENDING, 20, (8,))]
    for job, (state, best_step, steps) in zip(jobs, rows, strict=True):
        attempt = Attempt(job.id, 1, AttemptState.ENDED, (), 1.0, 0, 1.0, created_at=T0 + 1, ended_at=T0 + 50)
        saved = tuple(checkpoint(job, step, committed_at=T0 + step) for step in steps)
        store.save_update(JobUpdate(replace(job, state=state, attempt=1, best_step=best_step), attempt, checkpoints=saved), FENCE)
    figures = store.figures()
    assert (figures.waiting_since, figures.checkpointed_at) == (T0 + 50, {jobs[0].id: T0 + 16, jobs[1].id: T0 + 1})
