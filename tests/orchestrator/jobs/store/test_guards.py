"""Guarded writes: one writer wins, the other gets an error, and a decision is saved atomically."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from sqlalchemy import Engine, Table, update
from sqlalchemy.exc import IntegrityError

from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import ATTEMPTS, INCIDENTS, JOBS
from orchestrator.errors import UnreadableRecordError, VersionConflictError
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import FENCE, T0, checkpoint, full_step, incident, new_job, submitted, with_stop_request


@pytest.fixture
def job(store: SqlStore) -> Job:
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    return job


def _history(store: SqlStore, job: Job) -> list[str]:
    return [event.reason for event in store.events(job.id, 50, None)[0]]


def test_an_update_of_an_old_version_is_refused_whole(store: SqlStore, job: Job) -> None:
    asked = store.save_intent(with_stop_request(job), JobEvent(job.id, T0, "Stopping", "by the user"))
    with pytest.raises(VersionConflictError, match=f"{job.id} has changed since version 1"):
        store.save_update(full_step(job), FENCE)
    assert store.job(job.id) == asked
    assert (store.attempts(job.id), store.incidents(job.id, 5, None)[0], store.checkpoints(job.id, 5, None)[0]) == ([], [], [])
    assert _history(store, job) == ["Queued", "Stopping"]


def test_intent_on_an_old_version_is_refused_whole(store: SqlStore, job: Job) -> None:
    saved = store.save_update(full_step(job), FENCE)
    with pytest.raises(VersionConflictError):
        store.save_intent(with_stop_request(job), JobEvent(job.id, T0, "Stopping", "by the user"))
    assert store.job(job.id) == saved
    assert "Stopping" not in _history(store, job)


def test_concurrent_events_are_all_saved(store: SqlStore, job: Job) -> None:
    events = [JobEvent(job.id, T0, f"Reason{number}", "something happened") for number in range(30)]
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda event: store.add_event(job, event), events))
    assert set(_history(store, job)) == {"Queued", *(event.reason for event in events)}


def test_a_write_that_fails_in_its_middle_leaves_nothing(store: SqlStore, job: Job) -> None:
    step = full_step(job)
    stray = replace(checkpoint(job, 99), job_id="job-zzzzzzzzzzzz")
    with pytest.raises(IntegrityError):
        store.save_update(replace(step, checkpoints=(*step.checkpoints, stray)), FENCE)
    assert store.job(job.id) == job
    assert store.attempts(job.id) == []
    assert _history(store, job) == ["Queued"]


def test_a_report_that_comes_twice_changes_nothing(store: SqlStore, job: Job) -> None:
    first = store.save_update(full_step(job), FENCE)
    step = full_step(first)
    second = store.save_update(replace(step, events=step.events[:1]), FENCE)
    assert second.version == first.version + 1
    assert _history(store, job) == ["Queued", "RankKilled", "Recovering"]
    assert store.incidents(job.id, 5, None)[0] == [incident(job)]
    assert len(store.checkpoints(job.id, 5, None)[0]) == 2
    assert len(store.attempts(job.id)) == 1


def test_an_open_incident_is_updated_when_it_ends(store: SqlStore, job: Job) -> None:
    seen = incident(job, resumed_step=None, recovered_at=None, recovery_seconds=None)
    at_first = store.save_update(JobUpdate(job, None, incidents=(seen, incident(job, generation=4))), FENCE)
    store.save_update(JobUpdate(at_first, None, incidents=(incident(job),)), FENCE)
    assert store.incidents(job.id, 5, None)[0] == [incident(job), incident(job, generation=4)]


def test_pruned_checkpoints_go_and_others_stay(store: SqlStore, job: Job) -> None:
    other = new_job(2)
    store.add_job(other, submitted(other), None, "h")
    store.save_update(JobUpdate(other, None, checkpoints=(checkpoint(other, 1),)), FENCE)
    saved = store.save_update(JobUpdate(job, None, checkpoints=(checkpoint(job, 1), checkpoint(job, 2))), FENCE)
    store.save_update(JobUpdate(saved, None, pruned=(checkpoint(job, 1).url, checkpoint(other, 1).url)), FENCE)
    assert [c.url for c in store.checkpoints(job.id, 5, None)[0]] == [checkpoint(job, 2).url]
    assert [c.url for c in store.checkpoints(other.id, 5, None)[0]] == [checkpoint(other, 1).url]


def test_open_jobs_are_those_that_still_need_work(store: SqlStore) -> None:
    jobs = [new_job(number) for number in range(4)]
    for job in jobs:
        store.add_job(job, submitted(job), None, "h")
    attempt = full_step(jobs[0]).attempt
    assert attempt is not None
    for job, state, attempt_state in (
        (jobs[1], JobState.SUCCEEDED, AttemptState.ENDED),
        (jobs[2], JobState.FAILED, AttemptState.REMOVING),
        (jobs[3], JobState.RUNNING, AttemptState.ACTIVE),
    ):
        of_job = replace(attempt, job_id=job.id, state=attempt_state)
        store.save_update(JobUpdate(replace(job, state=state, attempt=1), replace(of_job, number=1)), FENCE)
    found, attempts = store.open_jobs()
    assert [job.id for job in found] == [jobs[0].id, jobs[2].id, jobs[3].id]
    assert {job_id: attempt.state for job_id, attempt in attempts.items()} == {
        jobs[2].id: AttemptState.REMOVING,
        jobs[3].id: AttemptState.ACTIVE,
    }


def corrupt_row(engine: Engine, table: Table, job: Job, **columns: str) -> None:
    """Corrupt a row, as a newer version or a manual edit might."""
    owner = table.c.id if table is JOBS else table.c.job_id
    with write_transaction(engine) as connection:
        connection.execute(update(table).where(owner == job.id).values(**columns))


def test_a_job_that_cannot_be_read_does_not_hide_the_others(engine: Engine, store: SqlStore, caplog: pytest.LogCaptureFixture) -> None:
    jobs = [new_job(number) for number in range(4)]
    for job in jobs:
        store.add_job(job, submitted(job), None, "h")
    corrupt_row(engine, JOBS, jobs[2], spec='{"name": 3}')
    assert [job.id for job in store.open_jobs()[0]] == [jobs[0].id, jobs[1].id, jobs[3].id]
    first, cursor = store.jobs(None, {}, 2, None)
    second, end = store.jobs(None, {}, 2, cursor)
    assert [[job.id for job in page] for page in (first, second)] == [[jobs[3].id], [jobs[1].id, jobs[0].id]]
    assert end is None
    assert {record.__dict__["job"] for record in caplog.records} == {jobs[2].id}
    with pytest.raises(UnreadableRecordError, match=f"a record of job {jobs[2].id} in the table jobs cannot be read"):
        store.job(jobs[2].name)


def test_a_history_is_shown_without_what_cannot_be_read(engine: Engine, store: SqlStore, job: Job) -> None:
    first = full_step(job)
    assert first.attempt is not None
    saved = store.save_update(replace(first, attempt=replace(first.attempt, number=1), incidents=(incident(job, generation=2),)), FENCE)
    corrupt_row(engine, ATTEMPTS, job, state="DREAMING")
    corrupt_row(engine, INCIDENTS, job, phases_ms="[")
    store.save_update(full_step(saved), FENCE)
    assert [attempt.number for attempt in store.attempts(job.id)] == [2]
    assert store.incidents(job.id, 5, None) == ([incident(job)], None)
    assert store.attempt(job.id, 2) == full_step(saved).attempt
    with pytest.raises(UnreadableRecordError, match="in the table attempts"):
        store.attempt(job.id, 1)


def test_a_reference_means_the_id_then_the_newest_active_name(store: SqlStore) -> None:
    old, new, done = (new_job(number, name="same") for number in (1, 2, 3))
    for job in (old, new, done):
        store.add_job(job, submitted(job), None, "h")
    store.save_update(JobUpdate(replace(done, state=JobState.CANCELLED), None), FENCE)
    for ref, expected in (("same", new.id), (old.id, old.id), (done.id, done.id)):
        found = store.job(ref)
        assert found is not None
        assert found.id == expected
    assert store.job("Same") is None
    assert store.list_active_ids("same") == [new.id, old.id]


def test_messages_are_saved_in_bulk_except_for_jobs_that_changed_meanwhile(store: SqlStore, job: Job) -> None:
    others = [new_job(number) for number in (2, 3)]
    for other in others:
        store.add_job(other, submitted(other), None, "h")
    asked = store.save_intent(with_stop_request(job), JobEvent(job.id, T0, "Stopping", "by the user"))
    updated = [replace(each, message=f"position {n}", look_again_at=T0, name="other") for n, each in enumerate([job, *others])]
    store.save_explanations(updated, FENCE)
    assert store.job(job.id) == asked
    for n, other in enumerate(others, 1):
        assert store.job(other.id) == replace(other, message=f"position {n}", look_again_at=T0, version=2)
        assert _history(store, other) == ["Queued"]
    store.save_explanations([], FENCE)
