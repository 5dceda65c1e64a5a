"""One server uses a database, and a stale server writes nothing. Runs on both databases."""

import threading
import time
from dataclasses import replace

import pytest
from sqlalchemy import Engine, text

from keepstep.client.errors import SettingsError
from orchestrator.database import leases
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.leases import forget_cluster, guard_lease, lock_database, read_cluster, take_lease
from orchestrator.errors import LeaseLost
from orchestrator.jobs.model.states import AttemptState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.database.values import full_step, new_job, submitted

LOCK_HOLDERS = "FROM pg_locks JOIN pg_database ON oid = database WHERE locktype = 'advisory' AND datname = current_database()"


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "LOCK_WAIT_S", 0.2)
    monkeypatch.setattr(leases, "RETRY_S", 0.05)


def leave_attempt(engine: Engine, cluster: str, state: AttemptState) -> None:
    store, job = SqlStore(engine), new_job(1)
    store.add_job(job, submitted(job), None, "h")
    step = full_step(job)
    assert step.attempt is not None
    store.save_update(replace(step, attempt=replace(step.attempt, state=state)), take_lease(engine, cluster).fence)


def test_a_second_server_is_refused(url: str) -> None:
    with lock_database(url), pytest.raises(SettingsError, match="another server already uses this database"), lock_database(url):
        pass


@pytest.mark.parametrize("backend", ["postgresql"])
def test_a_server_takes_the_lock_again_after_an_outage(url: str, engine: Engine) -> None:
    def list_holders() -> set[int]:
        with read_transaction(engine) as connection:
            return set(connection.scalars(text(f"SELECT pid {LOCK_HOLDERS}")))

    with lock_database(url):
        before = list_holders()
        with write_transaction(engine) as connection:
            connection.execute(text(f"SELECT pg_terminate_backend(pid) {LOCK_HOLDERS}"))
        deadline = time.monotonic() + 20
        while not list_holders() - before:
            assert time.monotonic() < deadline
            time.sleep(0.02)


def test_a_stale_server_may_not_act(engine: Engine) -> None:
    old, new = take_lease(engine, "here"), take_lease(engine, "here")
    assert new.require() > old.fence
    with pytest.raises(LeaseLost):
        old.require()


def test_a_stale_server_writes_nothing(engine: Engine) -> None:
    store, job = SqlStore(engine), new_job(1)
    store.add_job(job, submitted(job), None, "h")
    old, new = take_lease(engine, "here"), take_lease(engine, "here")
    with pytest.raises(LeaseLost):
        store.save_update(full_step(job), old.fence)
    with pytest.raises(LeaseLost):
        store.save_explanations([job], old.fence)
    assert store.job(job.id) == job
    assert store.save_update(full_step(job), new.fence).version == 2


@pytest.mark.parametrize("backend", ["postgresql"])
def test_the_lease_cannot_be_taken_while_its_holder_commits(engine: Engine) -> None:
    mine = take_lease(engine, "here")
    other = threading.Thread(target=take_lease, args=(engine, "here"))
    with write_transaction(engine) as connection:
        guard_lease(connection, mine.fence)
        other.start()
        other.join(0.3)
        assert other.is_alive()
    other.join(10)
    with pytest.raises(LeaseLost):
        mine.require()


def test_a_server_of_another_cluster_is_refused_while_a_job_may_run(engine: Engine) -> None:
    leave_attempt(engine, "here", AttemptState.ACTIVE)
    with pytest.raises(SettingsError, match="run in the cluster here"):
        take_lease(engine, "elsewhere")


def test_a_server_of_another_cluster_starts_when_all_attempts_have_ended(engine: Engine) -> None:
    leave_attempt(engine, "here", AttemptState.ENDED)
    take_lease(engine, "elsewhere")
    assert read_cluster(engine) == "elsewhere"


def test_a_server_of_another_cluster_starts_when_the_old_cluster_is_gone(engine: Engine) -> None:
    leave_attempt(engine, "here", AttemptState.ACTIVE)
    forget_cluster(engine)
    take_lease(engine, "elsewhere")
    assert read_cluster(engine) == "elsewhere"
