"""A repeated retry creates one job. A job cannot be deleted while another one needs its checkpoints."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Barrier

import pytest

from orchestrator.errors import KeyReusedError, SourceDeletedError
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import FENCE, T0, new_job, submitted
from workers.contract.messages import Origin


def add_failed_job(store: SqlStore) -> Job:
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    return store.save_update(JobUpdate(replace(job, state=JobState.FAILED, ended_at=T0), None), FENCE)


def retry_of(parent: Job, number: int, step: int = 40) -> Job:
    origin = Origin(parent.id, f"/c/{parent.id}/{step}", step)
    return replace(new_job(number, parent=parent.id, origin=origin), name=parent.name, spec=parent.spec)


def add(store: SqlStore, job: Job, key: str | None = None, asked: str = "h") -> tuple[Job, bool]:
    return store.add_job(job, submitted(job), key, asked)


def test_a_retry_is_the_same_one_until_it_has_ended(store: SqlStore) -> None:
    parent = add_failed_job(store)
    first = retry_of(parent, 2)
    assert add(store, first) == (first, True)
    assert add(store, retry_of(parent, 3)) == (first, False)
    assert add(store, retry_of(parent, 3), "k") == (first, False)
    other = retry_of(parent, 4, step=20)
    assert add(store, other) == (other, True), "another start is another wish"
    changed = retry_of(parent, 6)
    changed = replace(changed, spec=changed.spec.model_copy(update={"priority": 7}))
    assert add(store, changed) == (changed, True), "another setting is another wish"
    ended = store.save_update(JobUpdate(replace(first, state=JobState.FAILED, ended_at=T0), None), FENCE)
    assert add(store, retry_of(parent, 5), "k") == (ended, False), "a key stands for its job for ever"
    with pytest.raises(KeyReusedError):
        add(store, retry_of(parent, 5), "k", "another request")
    assert add(store, retry_of(parent, 5), "new")[1]


def test_twenty_retries_at_once_are_one(store: SqlStore) -> None:
    parent, start = add_failed_job(store), Barrier(20)

    def ask(number: int) -> tuple[Job, bool]:
        start.wait()
        return add(store, retry_of(parent, 2 + number))

    with ThreadPoolExecutor(20) as pool:
        answers = list(pool.map(ask, range(20)))
    assert sum(created for _, created in answers) == 1
    assert len({job.id for job, _ in answers}) == 1


def test_a_job_stays_until_its_retry_has_a_checkpoint(store: SqlStore) -> None:
    parent = add_failed_job(store)
    child, _ = add(store, retry_of(parent, 2))
    assert [dependent.id for dependent in store.begin_delete(parent.id, T0)] == [child.id]
    assert store.job(parent.id) == parent
    store.save_update(JobUpdate(replace(child, checkpoint_step=60), None), FENCE)
    assert store.begin_delete(parent.id, T0) == []
    with pytest.raises(SourceDeletedError, match=parent.id):
        add(store, retry_of(parent, 3))
    store.delete_job(parent.id)
    assert store.job(child.id) is not None
