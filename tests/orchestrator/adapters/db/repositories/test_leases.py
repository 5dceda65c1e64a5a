"""Only one server leads, and a server that lost the lease writes nothing. Runs on both databases."""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

from orchestrator.adapters.db.engine import open_engine, write_transaction
from orchestrator.adapters.db.repositories.leases import DatabaseInUseError, SqlLeases, guard_lease, lock_sqlite_file
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.db.wakeups import listen_for_wakeups
from orchestrator.core.lease import is_foreign_lease
from orchestrator.core.model.states import AttemptState
from orchestrator.errors import LeaseLost
from orchestrator.loop.leadership import LeaderElector
from tests.orchestrator.adapters.db.values import full_step, new_job, submitted


class Clock:
    """A monotonic clock that the test advances."""

    at = 100.0

    def __call__(self) -> float:
        return self.at


def servers(engine: Engine) -> tuple[LeaderElector, LeaderElector, Clock]:
    clock = Clock()
    first, second = (LeaderElector(SqlLeases(engine), name, "here", threading.Event(), monotonic=clock) for name in ("a", "b"))
    return first, second, clock


def test_a_lease_is_taken_once_and_again_when_it_was_given_back(engine: Engine) -> None:
    first, second, _ = servers(engine)
    first.beat()
    second.beat()
    assert (first.fence, second.fence) == (1, None)
    first.stop()
    second.beat()
    assert (first.fence, second.fence) == (None, 2)


def test_a_leader_that_sleeps_loses_the_lease_and_knows_it_when_it_wakes(engine: Engine) -> None:
    first, second, clock = servers(engine)
    first.beat()
    for _ in range(8):  # it is renewed, so it stays
        clock.at += 0.5
        first.beat()
        second.beat()
    assert (first.fence, second.fence) == (1, None)
    clock.at += 1.9
    second.beat()
    assert (first.fence, second.fence) == (1, None)
    clock.at += 0.2
    assert first.fence is None  # by its own clock, before anyone else may take it
    with pytest.raises(LeaseLost):
        first.require()
    clock.at += 1.0
    second.beat()
    assert second.fence == 2
    first.beat()
    assert (first.fence, first.leases_lost, second.require()) == (None, 1, 2)


def test_a_lease_that_only_could_not_be_renewed_for_a_while_is_kept(engine: Engine) -> None:
    clock, wake = Clock(), threading.Event()
    first = LeaderElector(SqlLeases(engine), "a", "here", wake, monotonic=clock)
    first.beat()
    clock.at += 60
    assert first.fence is None
    wake.clear()
    first.beat()
    assert (first.fence, first.leases_lost, wake.is_set()) == (1, 0, True)


def test_the_lease_of_another_cluster_is_never_taken(engine: Engine) -> None:
    first, _, clock = servers(engine)
    first.beat()
    other = LeaderElector(SqlLeases(engine), "c", "elsewhere", threading.Event(), monotonic=clock)
    for _ in range(20):
        clock.at += 1
        other.beat()
    assert other.fence is None


@pytest.mark.parametrize(
    ("state", "gone", "free"),
    [(None, False, True), (AttemptState.ENDED, False, True), (AttemptState.ACTIVE, False, False), (AttemptState.ACTIVE, True, True)],
)
def test_a_server_of_another_cluster_leads_only_when_nothing_may_run_in_the_one_before(
    engine: Engine, state: AttemptState | None, gone: bool, free: bool
) -> None:
    first, second, clock = servers(engine)
    first.beat()
    store, leases, job = SqlStore(engine), SqlLeases(engine), new_job(1)
    store.add_job(job, submitted(job), None, "h")
    if state is not None:
        step = full_step(job)
        assert step.attempt is not None
        store.save_update(replace(step, attempt=replace(step.attempt, state=state)), first.fence)
    first.stop()
    if gone:
        leases.release(leases.lease().fence, cluster_gone=True)
    assert is_foreign_lease(leases.lease(), "elsewhere") is not free
    other = LeaderElector(leases, "c", "elsewhere", threading.Event(), monotonic=clock)
    other.beat()
    assert (other.fence is not None) is free
    second.beat()
    assert (second.fence is None) is free


def test_of_two_that_take_at_once_one_leads(engine: Engine) -> None:
    leases = SqlLeases(engine)
    known = leases.lease()
    assert [taken is not None for taken in (leases.take(known, "a", "here"), leases.take(known, "b", "here"))] == [True, False]
    assert leases.lease().holder == "a"


def test_a_server_that_lost_the_lease_writes_nothing(engine: Engine) -> None:
    store, leases = SqlStore(engine), SqlLeases(engine)
    job = new_job(1)
    store.add_job(job, submitted(job), None, "h")
    old = leases.take(leases.lease(), "a", "here")
    assert old is not None
    new = leases.take(leases.lease(), "b", "here")
    assert new is not None
    with pytest.raises(LeaseLost, match="its lease is 2, this server's was 1"):
        store.save_update(full_step(job), old.fence)
    with pytest.raises(LeaseLost):
        store.save_explanations([job], old.fence)
    assert leases.renew(old, None) is None
    assert store.job(job.id) == job
    assert store.save_update(full_step(job), new.fence).version == 2


def test_a_lease_cannot_be_taken_while_its_leader_commits_but_can_be_renewed(engine: Engine) -> None:
    if engine.dialect.name == "sqlite":
        pytest.skip("SQLite has one writer at a time")
    leases = SqlLeases(engine)
    mine = leases.take(leases.lease(), "a", "here")
    assert mine is not None
    order: list[str] = []

    def take() -> None:
        assert leases.take(leases.lease(), "b", "here") is not None
        order.append("taken")

    with write_transaction(engine) as connection:
        guard_lease(connection, mine.fence)
        mine = leases.renew(mine, 1.0)
        assert mine is not None
        other = threading.Thread(target=take)
        other.start()
        other.join(0.3)
        order.append("committed")
    other.join(10)
    assert order == ["committed", "taken"]


def test_what_another_server_writes_wakes_this_one(engine: Engine) -> None:
    if engine.dialect.name == "sqlite":
        pytest.skip("SQLite has one server")
    wake, store = threading.Event(), SqlStore(engine)
    with listen_for_wakeups(engine, wake):
        assert wake.wait(10)  # it listens
        for number in range(2):
            wake.clear()
            job = new_job(number)
            store.add_job(job, submitted(job), None, "h")
            assert wake.wait(10)
        with write_transaction(engine) as connection:
            connection.execute(text("SELECT 1"))
    engine.dispose()


def test_a_sqlite_file_has_one_server(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/keepstep.db"
    with lock_sqlite_file(url) as sole:
        assert sole
        with (
            pytest.raises(DatabaseInUseError, match="SQLite supports only one; to run several servers, set KEEPSTEP_DATABASE_URL"),
            lock_sqlite_file(url),
        ):
            pass
        open_engine(url).dispose()
    with lock_sqlite_file(url) as sole:
        assert sole
    with lock_sqlite_file("postgresql://u@h/d") as sole:
        assert not sole
