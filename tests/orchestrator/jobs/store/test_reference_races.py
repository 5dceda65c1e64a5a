"""A submit and the removal of its data never both succeed, in SQLite and in PostgreSQL."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from threading import Barrier

import pytest

from keepstep.snapshot.checkpoint_format import folder_name
from orchestrator.errors import SourceDeletedError
from orchestrator.jobs.model.references import DataReference, ReferenceKind
from orchestrator.jobs.service.submission import new_job_id
from orchestrator.jobs.spec.errors import InvalidSpecError
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import T0, new_job, submitted
from workers.contract.messages import CheckpointRecord

CHECKPOINT = folder_name(5, 1, 0)
Removal = tuple[DataReference, Callable[[], object]]


def add_job(store: SqlStore, *references: DataReference) -> str:
    job = replace(new_job(1), id=new_job_id())
    return store.add_job(job, submitted(job), None, "h", by_path=references)[0].id


def delete_job(store: SqlStore) -> Removal:
    job_id = add_job(store)
    return DataReference(ReferenceKind.INPUT, job_id), partial(store.begin_delete, job_id, T0)


def unpin(store: SqlStore) -> Removal:
    job_id = add_job(store)
    url = f"/{job_id}/checkpoints/{CHECKPOINT}"
    store.relist(job_id, [CheckpointRecord(job_id, 1, 0, 5, url, 1, 1, 1, T0, 0.1)], ())
    store.save_pin(job_id, url, T0)
    return DataReference(ReferenceKind.START_FROM, job_id, CHECKPOINT), partial(store.references.begin_unpin, job_id, url)


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [delete_job, unpin])
def test_either_the_submit_or_the_removal_wins(store: SqlStore, prepare: Callable[[SqlStore], Removal]) -> None:
    start = Barrier(2)

    def submit(reference: DataReference) -> bool:
        start.wait()
        try:
            return bool(add_job(store, reference))
        except SourceDeletedError, InvalidSpecError:
            return False

    with ThreadPoolExecutor(1) as pool:
        for _ in range(10):
            reference, remove = prepare(store)
            accepted = pool.submit(submit, reference)
            start.wait()
            dependents = remove()
            assert accepted.result() == bool(dependents)


def test_a_pin_that_comes_after_the_deletion_began_fails(store: SqlStore) -> None:
    job_id = add_job(store)
    store.begin_delete(job_id, T0)
    assert not store.save_pin(job_id, f"/{job_id}/checkpoints/{CHECKPOINT}", T0)
