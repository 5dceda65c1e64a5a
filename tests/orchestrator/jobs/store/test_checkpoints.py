"""Checkpoint records: verification results, of which the latest counts, and pins."""

from dataclasses import replace

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import FENCE, T0, checkpoint, full_step, new_job, submitted, tracked_checkpoint, with_stop_request
from workers.contract.messages import CheckpointCheck


def add_job_with_checkpoints(store: SqlStore) -> Job:
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    step = full_step(with_stop_request(job))
    older = checkpoint(job, 17, generation=1, url="/older")
    store.save_update(replace(step, job=replace(step.job, version=1), checkpoints=(older, *step.checkpoints), checks=()), FENCE)
    return job


def test_the_latest_verification_counts(store: SqlStore) -> None:
    job = add_job_with_checkpoints(store)
    url = checkpoint(job, 17).url
    for at, problem in ((T0 + 5, "flipped"), (T0 + 4, None)):
        store.save_check(job.id, CheckpointCheck(url, at, problem))
    assert store.checkpoint(job.id, 17) == tracked_checkpoint(job, 17, verified_at=T0 + 5, problem="flipped")
    store.save_check(job.id, CheckpointCheck(url, T0 + 6, None))
    assert store.checkpoint(job.id, 17) == tracked_checkpoint(job, 17, verified_at=T0 + 6)
    assert store.checkpoint(job.id, 16) == tracked_checkpoint(job, 16)


def test_a_report_that_comes_again_changes_neither_pin_nor_reading(store: SqlStore) -> None:
    job = add_job_with_checkpoints(store)
    found = store.checkpoint(job.id, 17)
    assert found is not None
    store.save_pin(job.id, found.url, T0)
    store.save_check(job.id, CheckpointCheck(found.url, T0 + 5, "flipped"))
    step = full_step(with_stop_request(job))
    store.save_update(replace(step, job=replace(step.job, version=2), checks=()), FENCE)
    assert store.checkpoint(job.id, 17) == tracked_checkpoint(job, 17, verified_at=T0 + 5, problem="flipped", pinned_at=T0)
    store.save_pin(job.id, found.url, None)
    assert store.checkpoint(job.id, 17) == tracked_checkpoint(job, 17, verified_at=T0 + 5, problem="flipped")


def test_a_pin_or_verification_under_another_job_id_changes_nothing(store: SqlStore) -> None:
    job = add_job_with_checkpoints(store)
    store.save_pin("job-of-another", checkpoint(job, 17).url, T0)
    store.save_check("job-of-another", CheckpointCheck(checkpoint(job, 17).url, T0, "x"))
    assert store.checkpoint(job.id, 17) == tracked_checkpoint(job, 17)
    assert store.checkpoint(job.id, 99) is None
