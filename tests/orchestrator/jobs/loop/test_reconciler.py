"""The reconciler's passes over the real store and a simulated cluster without faults."""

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
from orchestrator.scheduling.model import JobPlacement
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.make import spec


def test_a_job_that_cannot_be_saved_does_not_block_others(control_plane: SimulatedPlane) -> None:
    bad, good = control_plane.submit(), control_plane.submit()

    class StoreWithPoisonedRow(SqlStore):
        def save_update(self, step: Any, fence: int) -> Job:
            if step.job.id == bad.id:
                raise ValueError("a poisoned row")
            return super().save_update(step, fence)

    loop = control_plane.reconciler(store=StoreWithPoisonedRow(control_plane.store._engine))
    loop.once()
    assert (control_plane.service.job(bad.id).state, control_plane.service.job(good.id).state) == (JobState.PENDING, JobState.STARTING)
    assert (loop.errors, sorted(control_plane.cluster.groups)) == (1, [(good.id, 1)])


@pytest.mark.slow
def test_an_unreadable_row_keeps_its_group_and_does_not_block_others(control_plane: SimulatedPlane) -> None:
    bad, good = control_plane.submit(), control_plane.submit()
    control_plane.run_passes(3)
    with control_plane.store._engine.begin() as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == bad.id).values(spec="{"))
    control_plane.run_passes(40)
    assert control_plane.service.job(good.id).state is JobState.SUCCEEDED
    assert list(control_plane.cluster.groups) == [(bad.id, 1)]


@pytest.mark.slow
def test_groups_of_jobs_or_attempts_that_no_record_knows_are_removed(control_plane: SimulatedPlane) -> None:
    """This happens after a database is restored from a backup that predates them."""
    kept, gone, back = control_plane.submit(), control_plane.submit(), control_plane.submit()
    control_plane.run_passes(5)
    assert len(control_plane.cluster.groups) == 3
    control_plane.store.delete_job(gone.id)
    with engine.write_transaction(control_plane.store._engine) as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == back.id).values(attempt=0, state="PENDING"))
        connection.execute(delete(ATTEMPTS).where(ATTEMPTS.c.job_id == back.id))
    control_plane.run_passes()
    assert set(control_plane.cluster.groups) == {(kept.id, 1)}, "nothing is placed beside a group that is being removed"
    control_plane.run_passes(60)
    assert [control_plane.service.job(job.id).state for job in (kept, back)] == [JobState.SUCCEEDED] * 2
    assert control_plane.cluster.groups == {}


def test_a_slow_action_blocks_nothing_and_is_not_duplicated(control_plane: SimulatedPlane) -> None:
    started = []

    def start_and_never_finish(action: object) -> Future[bool]:
        started.append(action)
        return Future()

    control_plane.loop = control_plane.reconciler(submit=start_and_never_finish)
    first = control_plane.submit(resources={"cpus_per_node": 1})
    control_plane.run_passes(3)
    assert len(started) == 1  # creating the group spans three passes, but is requested only once
    second = control_plane.submit(resources={"cpus_per_node": 1})
    control_plane.run_passes()
    assert [control_plane.service.job(job.id).state for job in (first, second)] == [JobState.STARTING, JobState.STARTING]
    assert control_plane.loop.last_pass_at == control_plane.clock.now()


def test_a_failed_removal_is_reported_and_retried(control_plane: SimulatedPlane) -> None:
    job, remove = control_plane.submit(), control_plane.cluster.remove
    control_plane.run_passes(8)
    control_plane.cluster.remove = lambda *_: _raise_stuck_processes()  # type: ignore[method-assign]
    control_plane.service.cancel(job.id, 0.0)
    control_plane.run_passes(20)
    current = control_plane.service.job(job.id)
    assert (current.state, current.reason, current.ended_at) == (JobState.CANCELLING, "NeedsAction", None)
    assert current.message == "its processes cannot be ended yet: processes [71] on node n1 do not end. KeepStep tries again"
    assert [e.reason for e in control_plane.store.events(job.id, 200, None)[0]].count("NeedsAction") == 1
    control_plane.cluster.remove = remove  # type: ignore[method-assign]
    control_plane.run_passes(2)
    assert control_plane.service.job(job.id).state is JobState.CANCELLED


def _raise_stuck_processes() -> bool:
    raise Unavailable("processes [71] on node n1 do not end")


def test_a_version_conflict_creates_no_group_and_is_retried_soon(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit()

    class ConflictingStore(SqlStore):
        def save_update(self, step: Any, fence: int) -> Job:
            raise VersionConflictError("changed")

    loop = control_plane.reconciler(store=ConflictingStore(control_plane.store._engine))
    assert loop.once() < 0.1
    assert (control_plane.service.job(job.id).state, control_plane.cluster.groups) == (JobState.PENDING, {})


def test_queue_positions_update_without_events(control_plane: SimulatedPlane) -> None:
    first, *waiting = [control_plane.submit(name=f"job {number}", resources={"cpus_per_node": 4}) for number in range(4)]
    control_plane.run_passes(2)
    before = [control_plane.service.job(job.id) for job in waiting]
    assert [re.findall(r"position (\d)", job.message) for job in before] == [[], ["2"], ["3"]]
    control_plane.service.cancel(waiting[0].id)
    control_plane.run_passes()
    moved = [control_plane.service.job(job.id) for job in waiting[1:]]
    assert [re.findall(r"position (\d)", job.message) for job in moved] == [[], ["2"]]
    assert [job.version for job in moved] == [job.version + 1 for job in before[1:]]
    assert [event.reason for event in control_plane.store.events(waiting[1].id, 50, None)[0]] == ["Queued", "WaitingForRoom"]
    assert control_plane.service.job(first.id).state is JobState.STARTING


def test_a_job_with_locked_secrets_waits_with_a_reason_until_the_key_is_back(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit(secrets={"TOKEN": "hunter2"})
    other_key = JobSecrets(control_plane.store, FernetVault(lambda make: (Fernet.generate_key().decode(),)))
    elsewhere = control_plane.reconciler(secrets=other_key)
    for _ in range(3):
        control_plane.clock.at += 1
        elsewhere.once()
    locked = control_plane.service.job(job.id)
    assert (locked.state, locked.reason, locked.attempt) == (JobState.PENDING, "NeedsAction", 0)
    assert "does not have the key that encrypted them; restart the server with its original key" in locked.message
    assert control_plane.cluster.groups == {}
    control_plane.run_passes(3)
    assert control_plane.cluster.secrets == {f"{job.id}.1": {"TOKEN": "hunter2"}}
    assert "hunter2" not in repr(control_plane.service.job(job.id))
    control_plane.run_passes(40)
    assert control_plane.service.job(job.id).state is JobState.SUCCEEDED


def test_a_job_with_locked_secrets_holds_up_no_other(control_plane: SimulatedPlane) -> None:
    everything = {"resources": {"cpus_per_node": 4}}
    control_plane.submit(secrets={"TOKEN": "hunter2"}, priority=90, **everything)
    control_plane.secrets._vault = FernetVault(lambda make: ())  # as after a start without the key
    planned = control_plane.planner.plan(spec(priority=10, **everything))
    free = control_plane.submit(name="free", priority=10, **everything)
    control_plane.run_passes()
    assert {key[0] for key in control_plane.cluster.groups} == {free.id}
    assert planned == JobPlacement(control_plane.cluster.groups[free.id, 1].spec.nodes)


def test_a_group_that_was_planned_is_not_made_where_its_secrets_cannot_be_opened(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit(secrets={"TOKEN": "hunter2"})
    control_plane.cluster.calls = "lost"
    control_plane.run_passes()
    assert control_plane.service.job(job.id).attempt == 1
    assert control_plane.cluster.groups == {}
    other_key = JobSecrets(control_plane.store, FernetVault(lambda make: ()))
    loop = control_plane.reconciler(secrets=other_key)
    for _ in range(3):
        control_plane.clock.at += 1
        loop.once()
    assert control_plane.cluster.groups == {}
    assert loop.errors == 0
    control_plane.run_passes(2)
    assert control_plane.cluster.secrets[f"{job.id}.1"] == {"TOKEN": "hunter2"}


def test_a_job_is_not_cancelled_while_a_group_of_an_earlier_attempt_is_there(control_plane: SimulatedPlane) -> None:
    job, remove = control_plane.submit(), control_plane.cluster.remove
    control_plane.run_passes(5)
    with engine.write_transaction(control_plane.store._engine) as connection:
        connection.execute(update(JOBS).where(JOBS.c.id == job.id).values(attempt=0, state="PENDING"))
        connection.execute(delete(ATTEMPTS).where(ATTEMPTS.c.job_id == job.id))
    control_plane.cluster.remove = lambda *_: _raise_stuck_processes()  # type: ignore[method-assign]
    control_plane.service.cancel(job.id)
    control_plane.run_passes(3)
    current = control_plane.service.job(job.id)
    assert (current.state, current.reason, len(control_plane.cluster.groups)) == (JobState.PENDING, "NeedsAction", 1)
    assert (
        current.message
        == "its earlier processes could not be ended yet: processes [71] on node n1 do not end; the job waits, and KeepStep tries again"
    )
    control_plane.cluster.remove = remove  # type: ignore[method-assign]
    control_plane.run_passes(3)
    assert (control_plane.service.job(job.id).state, control_plane.cluster.groups) == (JobState.CANCELLED, {})
