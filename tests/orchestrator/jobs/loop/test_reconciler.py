"""The reconciler's passes over the real store and a simulated cluster without faults."""

from __future__ import annotations

import re
from concurrent.futures import Future
from typing import Any

import pytest
from cryptography.fernet import Fernet
from sqlalchemy import delete, update

from orchestrator.database import engine
from orchestrator.database.tables import ATTEMPTS, JOBS
from orchestrator.database.vault import FernetVault
from orchestrator.errors import Unavailable, VersionConflictError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.scheduling.model.outcomes import JobPlacement
from tests.orchestrator.control_plane import Place
from tests.orchestrator.make import spec


def test_a_job_that_cannot_be_saved_does_not_block_others(place: Place) -> None:
    bad, good = place.submit(), place.submit()

    class Picky(SqlStore):
        def save_update(self, step: Any, fence: int) -> Job:
            if step.job.id == bad.id:
                raise ValueError("a poisoned row")
            return super().save_update(step, fence)

    loop = place.reconciler(store=Picky(place.store._engine))
    loop.once()
    assert (place.service.job(bad.id).state, place.service.job(good.id).state) == (JobState.PENDING, JobState.STARTING)
    assert (loop.errors, sorted(place.cluster.groups)) == (1, [(good.id, 1)])


@pytest.mark.slow
def test_an_unreadable_row_keeps_its_group_and_does_not_block_others(place: Place) -> None:
    bad, good = place.submit(), place.submit()
    place.look(3)
    with place.store._engine.begin() as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == bad.id).values(spec="{"))
    place.look(40)
    assert place.service.job(good.id).state is JobState.SUCCEEDED
    assert list(place.cluster.groups) == [(bad.id, 1)]


@pytest.mark.slow
def test_groups_of_jobs_or_attempts_that_no_record_knows_are_removed(place: Place) -> None:
    """This happens after a database is restored from a backup that predates them."""
    kept, gone, back = place.submit(), place.submit(), place.submit()
    place.look(5)
    assert len(place.cluster.groups) == 3
    place.store.delete_job(gone.id)
    with engine.write_transaction(place.store._engine) as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == back.id).values(attempt=0, state="PENDING"))
        connection.execute(delete(ATTEMPTS).where(ATTEMPTS.c.job_id == back.id))
    place.look()
    assert set(place.cluster.groups) == {(kept.id, 1)}, "nothing is placed beside a group that is being removed"
    place.look(60)
    assert [place.service.job(job.id).state for job in (kept, back)] == [JobState.SUCCEEDED] * 2
    assert place.cluster.groups == {}


def test_a_slow_action_blocks_nothing_and_is_not_duplicated(place: Place) -> None:
    started = []

    def start_and_never_finish(action: object) -> Future[bool]:
        started.append(action)
        return Future()

    place.loop = place.reconciler(submit=start_and_never_finish)
    first = place.submit(resources={"cpus_per_node": 1})
    place.look(3)
    assert len(started) == 1  # creating the group spans three passes, but is requested only once
    second = place.submit(resources={"cpus_per_node": 1})
    place.look()
    assert [place.service.job(job.id).state for job in (first, second)] == [JobState.STARTING, JobState.STARTING]
    assert place.loop.last_pass_at == place.clock.now()


def test_a_failed_removal_is_reported_and_retried(place: Place) -> None:
    job, remove = place.submit(), place.cluster.remove
    place.look(8)
    place.cluster.remove = lambda *_: _stuck()  # type: ignore[method-assign]
    place.service.cancel(job.id, 0.0)
    place.look(20)
    current = place.service.job(job.id)
    assert (current.state, current.reason, current.ended_at) == (JobState.CANCELLING, "NeedsAction", None)
    assert current.message == "its processes cannot be ended yet: processes [71] on node n1 do not end. KeepStep tries again"
    assert [e.reason for e in place.store.events(job.id, 200, None)[0]].count("NeedsAction") == 1
    place.cluster.remove = remove  # type: ignore[method-assign]
    place.look(2)
    assert place.service.job(job.id).state is JobState.CANCELLED


def _stuck() -> bool:
    raise Unavailable("processes [71] on node n1 do not end")


def test_a_step_that_finds_another_version_does_nothing(place: Place) -> None:
    job = place.submit()

    class Late(SqlStore):
        def save_update(self, step: Any, fence: int) -> Job:
            raise VersionConflictError("changed")

    loop = place.reconciler(store=Late(place.store._engine))
    assert loop.once() < 0.1
    assert (place.service.job(job.id).state, place.cluster.groups) == (JobState.PENDING, {})


def test_queue_positions_update_without_events(place: Place) -> None:
    first, *waiting = [place.submit(name=f"job {number}", resources={"cpus_per_node": 4}) for number in range(4)]
    place.look(2)
    before = [place.service.job(job.id) for job in waiting]
    assert [re.findall(r"position (\d)", job.message) for job in before] == [[], ["2"], ["3"]]
    place.service.cancel(waiting[0].id)
    place.look()
    moved = [place.service.job(job.id) for job in waiting[1:]]
    assert [re.findall(r"position (\d)", job.message) for job in moved] == [[], ["2"]]
    assert [job.version for job in moved] == [job.version + 1 for job in before[1:]]
    assert [event.reason for event in place.store.events(waiting[1].id, 50, None)[0]] == ["Queued", "WaitingForRoom"]
    assert place.service.job(first.id).state is JobState.STARTING


def test_a_job_with_locked_secrets_waits_with_a_reason_until_the_key_is_back(place: Place) -> None:
    job = place.submit(secrets={"TOKEN": "hunter2"})
    other_key = JobSecrets(place.store, FernetVault(lambda make: (Fernet.generate_key().decode(),)))
    elsewhere = place.reconciler(secrets=other_key)
    for _ in range(3):
        place.clock.at += 1
        elsewhere.once()
    locked = place.service.job(job.id)
    assert (locked.state, locked.reason, locked.attempt) == (JobState.PENDING, "NeedsAction", 0)
    assert "does not have the key that encrypted them; restart the server with its original key" in locked.message
    assert place.cluster.groups == {}
    place.look(3)
    assert place.cluster.secrets == {f"{job.id}.1": {"TOKEN": "hunter2"}}
    assert "hunter2" not in repr(place.service.job(job.id))
    place.look(40)
    assert place.service.job(job.id).state is JobState.SUCCEEDED


def test_a_job_with_locked_secrets_holds_up_no_other(place: Place) -> None:
    everything = {"resources": {"cpus_per_node": 4}}
    place.submit(secrets={"TOKEN": "hunter2"}, priority=90, **everything)
    place.secrets._vault = FernetVault(lambda make: ())  # as after a start without the key
    planned = place.planner.plan(spec(priority=10, **everything))
    free = place.submit(name="free", priority=10, **everything)
    place.look()
    assert {key[0] for key in place.cluster.groups} == {free.id}
    assert planned == JobPlacement(place.cluster.groups[free.id, 1].spec.nodes)


def test_a_group_that_was_planned_is_not_made_where_its_secrets_cannot_be_opened(place: Place) -> None:
    job = place.submit(secrets={"TOKEN": "hunter2"})
    place.cluster.calls = "lost"
    place.look()
    assert place.service.job(job.id).attempt == 1
    assert place.cluster.groups == {}
    other_key = JobSecrets(place.store, FernetVault(lambda make: ()))
    loop = place.reconciler(secrets=other_key)
    for _ in range(3):
        place.clock.at += 1
        loop.once()
    assert place.cluster.groups == {}
    assert loop.errors == 0
    place.look(2)
    assert place.cluster.secrets[f"{job.id}.1"] == {"TOKEN": "hunter2"}


def test_a_job_is_not_cancelled_while_a_group_of_an_earlier_attempt_is_there(place: Place) -> None:
    job, remove = place.submit(), place.cluster.remove
    place.look(5)
    with engine.write_transaction(place.store._engine) as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == job.id).values(attempt=0, state="PENDING"))
        connection.execute(delete(ATTEMPTS).where(ATTEMPTS.c.job_id == job.id))
    place.cluster.remove = lambda *_: _stuck()  # type: ignore[method-assign]
    place.service.cancel(job.id)
    place.look(3)
    current = place.service.job(job.id)
    assert (current.state, current.reason, len(place.cluster.groups)) == (JobState.PENDING, "NeedsAction", 1)
    assert (
        current.message
        == "its earlier processes could not be ended yet: processes [71] on node n1 do not end; the job waits, and KeepStep tries again"
    )
    place.cluster.remove = remove  # type: ignore[method-assign]
    place.look(3)
    assert (place.service.job(job.id).state, place.cluster.groups) == (JobState.CANCELLED, {})
