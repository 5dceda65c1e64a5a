"""One request creates one job, no matter how often or when it is repeated."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from orchestrator.errors import KeyReusedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import new_job, spec, submitted


def test_the_same_key_with_another_body_is_refused(store: SqlStore) -> None:
    first, second = new_job(1), new_job(2)
    store.add_job(first, submitted(first), "k", "h")
    with pytest.raises(KeyReusedError, match="'k' was already used with a different body"):
        store.add_job(second, submitted(second), "k", "other")
    assert store.jobs(None, {}, 9, None) == ([first], None)


def test_twenty_requests_at_once_give_one_job(store: SqlStore) -> None:
    start = Barrier(20)

    def post(number: int) -> tuple[Job, bool]:
        job = new_job(number, spec=spec("x", labels={"a": "b"}))
        start.wait()
        return store.add_job(job, submitted(job), "k", "h")

    with ThreadPoolExecutor(20) as pool:
        answers = list(pool.map(post, range(20)))
    assert sum(created for _, created in answers) == 1
    assert len({job.id for job, _ in answers}) == 1
    assert store.jobs(None, {"a": "b"}, 50, None)[0] == [answers[0][0]]


def test_a_request_that_died_before_its_commit_leaves_its_key_free(store: SqlStore) -> None:
    first, second = new_job(1), new_job(2)
    store.add_job(first, submitted(first), None, "h")
    with pytest.raises(Exception, match=r"(?i)unique"):
        store.add_job(first, submitted(first), "k", "h")  # the id is taken: fails after the key was written
    assert store.add_job(second, submitted(second), "k", "h") == (second, True)
