"""Use cases over the real store and a simulated cluster without faults."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from orchestrator.core.actions import JobStep
from orchestrator.core.model import Event, Job
from orchestrator.core.scheduling import Placement, Waiting
from orchestrator.core.spec import JOB_ID
from orchestrator.core.spec_errors import InvalidSpec
from orchestrator.core.states import Desired, JobState
from orchestrator.core.verbs import TABLE, Effect, Standing, Verb
from orchestrator.errors import KeyReused, NotFound, Refused, Unavailable
from orchestrator.jobs.service import new_job_id
from tests.orchestrator.control_plane import Place
from tests.orchestrator.make import spec
from workers.contract.messages import CheckpointCheck, CheckpointRecord


def code(call: Any, *arguments: Any) -> str:
    with pytest.raises((NotFound, Refused)) as caught:
        call(*arguments)
    return str(caught.value.code)


def test_a_job_runs_to_its_end(place: Place) -> None:
    job = place.submit()
    assert JOB_ID.fullmatch(job.id)
    assert place.wake.is_set()
    place.look(40)
    ended = place.service.job("a")
    assert (ended.id, ended.state, ended.reason, ended.best_step) == (job.id, JobState.SUCCEEDED, "Completed", 20)
    assert [a.state for a in place.store.attempts(job.id)] == ["ENDED"]
    reasons = [e.reason for e in place.store.events(job.id, 200, None)[0]]
    assert {"Submitted", "Placed", "Training", "Completed"} <= set(reasons)
    assert [r.rank for r in place.store.attempts(job.id)[0].ranks] == [0]
    assert place.loop.errors == 0


def test_submit_is_idempotent_by_key(place: Place) -> None:
    first, new = place.service.submit(spec(), "key", "hash")
    again, renewed = place.service.submit(spec(), "key", "hash")
    assert (first.id, new, renewed) == (again.id, True, False)
    with pytest.raises(KeyReused):
        place.service.submit(spec(), "key", "other")


def test_a_bundle_must_have_been_uploaded(place: Place) -> None:
    assert place.submit(bundle="a" * 64).spec.bundle == "a" * 64
    assert code(place.service.submit, spec(bundle="b" * 64), None, "") == "bundle_not_found"


def test_plan_predicts_the_placement_and_changes_nothing(place: Place) -> None:
    assert isinstance(place.service.plan(spec()), Placement)
    place.submit(resources={"cpus_per_node": 4})
    place.clock.at += 1
    answer = place.service.plan(spec())
    assert isinstance(answer, Waiting)
    assert answer.message.endswith("position 2 in the queue")
    assert len(place.store.jobs(None, {}, 50, None)[0]) == 1


def test_cancel_is_idempotent_and_stops_at_final_jobs(place: Place) -> None:
    job = place.submit()
    with ThreadPoolExecutor(10) as pool:
        answers = list(pool.map(lambda _: place.service.cancel(job.id, 3.0), range(10)))
    assert {(a.desired, a.grace_s) for a in answers} == {(Desired.CANCEL, 3.0)}
    place.look()
    assert place.service.cancel(job.id).state is JobState.CANCELLED
    assert [e.reason for e in place.store.events(job.id, 200, None)[0]].count("CancelRequested") == 1
    done = place.submit()
    place.look(40)
    assert code(place.service.cancel, done.id) == "job_is_final"
    assert code(place.service.cancel, "job-zzzzzzzzzzzz") == "job_not_found"


def test_a_second_cancel_may_only_shorten_the_grace(place: Place) -> None:
    job = place.submit(timeouts={"grace_s": 60})
    place.look(8)
    (group,) = place.cluster.groups.values()
    for asked, kept, used in [(None, None, 60), (60, None, 60), (90, None, 60), (40, 40, 40), (None, 40, 40), (50, 40, 40), (5, 5, 5)]:
        assert place.service.cancel(job.id, asked).grace_s == kept
        place.loop.once()
        assert group.end_request is not None
        assert group.end_request.grace_s == used
    messages = [e.message for e in place.store.events(job.id, 200, None)[0] if e.message.startswith("a user ")]
    assert messages == ["a user cancelled the job", *(f"a user shortened the grace period to {s} s" for s in (40, 5))]


def test_suspend_and_resume_are_idempotent_and_lose_no_step(place: Place) -> None:
    job = place.submit(command=["train", "60"], timeouts={"grace_s": 2})
    place.look(8)
    first, second = place.service.suspend(job.id), place.service.suspend(job.id)
    assert (first.desired, first.state, second) == (Desired.SUSPEND, JobState.RUNNING, first)
    place.look(1)
    assert (place.service.job(job.id).state, place.service.job(job.id).reason) == (JobState.RUNNING, "SuspendRequested")
    place.look(12)
    rests = place.service.job(job.id)
    assert (rests.state, rests.reason, place.cluster.groups) == (JobState.SUSPENDED, "Suspended", {})
    assert (rests.checkpoint_step, rests.failures, rests.saving) == (rests.best_step, (), None)
    assert place.store.checkpoints(job.id, 9, None)[0][0].step == rests.best_step
    assert f"the checkpoint of step {rests.best_step}, its last step" in rests.message
    place.look(30)
    assert place.service.job(job.id) == rests
    assert place.service.resume(job.id) == place.service.resume(job.id)
    place.look(80)
    ended = place.service.job(job.id)
    assert (ended.state, ended.attempt, ended.best_step, ended.failures) == (JobState.SUCCEEDED, 2, 60, ())
    events = place.store.events(job.id, 200, None)[0]
    assert [e.reason for e in events if e.message.startswith("a user ")] == ["SuspendRequested", "ResumeRequested"]
    assert f"resuming from the checkpoint of step {rests.best_step}" in [e.message for e in events]


@pytest.mark.parametrize("looks", range(14))
def test_a_job_can_suspend_and_resume_at_any_moment(place: Place, looks: int) -> None:
    job = place.submit(command=["train", "30"], timeouts={"grace_s": 2})
    place.look(looks, seconds=0.7)
    place.service.suspend(job.id)
    place.look(15)
    rests = place.service.job(job.id)
    assert (rests.state, place.cluster.groups) == (JobState.SUSPENDED, {})
    place.service.resume(job.id)
    place.look(70)
    assert place.service.job(job.id).state is JobState.SUCCEEDED


@pytest.mark.parametrize("looks", range(8))
def test_resume_while_it_is_being_suspended_makes_no_second_group(place: Place, looks: int) -> None:
    job = place.submit(command=["train", "60"], timeouts={"grace_s": 4})
    place.look(8)
    place.service.suspend(job.id)
    place.look(looks)
    place.service.resume(job.id)
    for _ in range(80):
        place.look()
        assert len(place.cluster.groups) <= 1
    ended = place.service.job(job.id)
    assert (ended.state, ended.attempt) == (JobState.SUCCEEDED, 1 if looks == 0 else 2)


def failed(place: Place, **changes: Any) -> Job:
    """A job that has made checkpoints of steps 20 and 40, and a final one after a killed rank made it fail."""
    job = place.submit(command=["train", "100"], restart={"max_infrastructure": 0}, **changes)
    while (place.service.job(job.id).checkpoint_step or 0) < 40:
        place.look()
    place.cluster.groups[job.id, 1].rank_fails("kill", place.clock.now())
    place.look(10)
    ended = place.service.job(job.id)
    assert (ended.state, ended.reason) == (JobState.FAILED, "BudgetSpent")
    return ended


def test_a_retry_is_a_new_job_that_continues_from_the_newest_checkpoint(place: Place) -> None:
    parent = failed(place, secrets={"TOKEN": "hunter2"})
    assert code(place.service.retry, place.submit().id) == "job_not_final"
    child, created = place.service.retry(parent.id)
    assert (created, child.parent, child.spec, child.name) == (True, parent.id, parent.spec, parent.name)
    assert child.origin is not None
    assert (child.origin.job_id, child.origin.step) == (parent.id, parent.checkpoint_step)
    assert place.service.retry(parent.id) == (child, False)
    assert code(place.service.delete, parent.id) == "checkpoint_in_use"
    place.look(90)
    ended = place.service.job(child.id)
    assert (ended.state, ended.best_step, ended.failures) == (JobState.SUCCEEDED, 100, ())
    assert place.cluster.secrets[f"{child.id}.1"] == {"TOKEN": "hunter2"}
    messages = [e.message for e in place.store.events(child.id, 200, None)[0]]
    assert f"resuming from the checkpoint of step {parent.checkpoint_step}" in messages
    assert place.service.job(parent.id) == parent
    second, created = place.service.retry(parent.id)
    assert (created, second.id != child.id) == (True, True)
    place.service.cancel(second.id)
    place.look(3)
    place.service.delete(parent.id)
    assert place.service.job(child.id).parent == parent.id


@pytest.mark.parametrize("ending", ["bug", "budget", "timeout", "cancel", "cancel in a restart", "force", "force after cancel"])
def test_a_retry_continues_at_the_last_step_unless_the_cancel_was_forced(place: Place, ending: str) -> None:
    timeouts = {"grace_s": 2} | ({"run_hours": 0.004} if ending == "timeout" else {})
    job = place.submit(command=["train", "1000"], timeouts=timeouts, restart={"max_infrastructure": int(ending != "budget")})
    while (place.service.job(job.id).step or 0) < 5:
        place.look()
    if how := {"bug": "bug", "budget": "kill", "cancel in a restart": "kill"}.get(ending):
        place.cluster.groups[job.id, 1].rank_fails(how, place.clock.now())
    if "cancel" in ending:
        place.service.cancel(job.id)
    if "force" in ending:
        place.service.cancel(job.id, force=True)
    place.look(40)
    ended, origin = place.service.job(job.id), place.service.retry(job.id)[0].origin
    assert (origin and origin.step) == (None if "force" in ending else ended.best_step)


@pytest.mark.parametrize(
    ("marks", "stop_on_nan", "step"),
    [
        ([{}, {"ruined": True}], False, 10),
        ([{"ruined": True}, {"ruined": True}], False, None),
        pytest.param([{}, {"finite": False}], False, 20, id="a metric alone proves nothing"),
        ([{}, {"finite": False}], True, 10),
    ],
)
def test_a_retry_skips_states_that_nan_has_ruined(place: Place, marks: list[dict[str, bool]], stop_on_nan: bool, step: int | None) -> None:
    job = place.submit(restart={"stop_on_nan": stop_on_nan})
    place.service.cancel(job.id)
    place.look()
    records = [CheckpointRecord(job.id, 1, 0, at, f"/c/{at}", 1, 1, 1, at, 0.1, **mark) for at, mark in zip((10, 20), marks, strict=True)]
    place.cluster.storage.commits[job.id] = {record.url: record for record in records}
    child = place.service.retry(job.id)[0]
    assert (child.origin and child.origin.step) == step
    assert ("NaN has ruined the newest state, of step 20" in place.store.events(child.id, 9, None)[0][0].message) == (step != 20)
    assert place.service.retry_starts_from(place.service.job(job.id), 20) is not None


def test_a_retry_starts_from_the_requested_step(place: Place) -> None:
    parent = failed(place)
    known = place.store.checkpoints(parent.id, 9, None)[0]
    assert code(place.service.retry, parent.id, 7) == "checkpoint_not_found"
    child, _ = place.service.retry(parent.id, 20)
    assert child.origin is not None
    assert child.origin.step == 20
    newest, created = place.service.retry(parent.id)
    assert created
    assert newest.origin is not None
    place.store.save_check(parent.id, CheckpointCheck(known[0].url, 1.0, "a byte was changed"))
    assert code(place.service.retry, parent.id, known[0].step) == "checkpoint_damaged"
    older = place.service.retry(parent.id)[0]
    assert older.origin is not None
    assert older.origin.step == known[1].step
    for checkpoint in known:
        place.store.save_check(parent.id, CheckpointCheck(checkpoint.url, 2.0, "a byte was changed"))
    assert code(place.service.retry, parent.id) == "no_sound_checkpoint"


def test_a_retry_of_a_retry_that_made_nothing_starts_where_that_one_did(place: Place) -> None:
    parent = failed(place)
    child, _ = place.service.retry(parent.id)
    place.service.cancel(child.id)
    place.look()
    grandchild, _ = place.service.retry(child.id)
    assert (grandchild.parent, grandchild.origin) == (child.id, child.origin)
    assert code(place.service.delete, parent.id) == "checkpoint_in_use"
    place.service.cancel(grandchild.id)
    place.look()
    place.service.delete(parent.id)
    assert code(place.service.retry, child.id) == "parent_deleted"


def test_a_retry_of_a_job_without_checkpoints_starts_from_zero(place: Place) -> None:
    job = place.submit()
    place.service.cancel(job.id)
    place.look()
    child, created = place.service.retry(job.id)
    assert (created, child.origin) == (True, None)
    assert place.store.events(child.id, 9, None)[0][0].message == f"submitted as a retry of job {job.id}; starts from zero"


def test_a_retry_continues_with_other_settings(place: Place) -> None:
    parent = failed(place, secrets={"TOKEN": "hunter2", "OLD": "x"}, env={"LR": "1e-3"})
    same, _ = place.service.retry(parent.id)
    asked = {"env.LR": "1e-4", "checkpoint.every_steps": 50, "secrets.TOKEN": "new", "secrets.OLD": None}
    child, created = place.service.retry(parent.id, changes=asked)
    assert (created, child.id != same.id, child.origin) == (True, True, same.origin)
    assert (child.spec.env, child.spec.checkpoint.every_steps, child.spec.command) == ({"LR": "1e-4"}, 50, parent.spec.command)
    assert place.secrets.of(child.id, child.spec.secrets).values == {"TOKEN": "new"}
    assert place.service.retry(parent.id, changes=asked) == (child, False)
    assert place.service.retry(parent.id) == (same, False)
    assert code(lambda: place.service.retry(parent.id, changes={**asked, "secrets.TOKEN": "newer"})) == "retry_is_active"
    message = place.store.events(child.id, 9, None)[0][0].message
    assert message.endswith("; changed: checkpoint.every_steps, env.LR, secrets.OLD, secrets.TOKEN")
    assert code(lambda: place.service.retry(parent.id, changes={"bundle": "b" * 64})) == "bundle_not_found"
    assert place.service.retry(parent.id, changes={"bundle": "a" * 64})[0].spec.bundle == "a" * 64
    place.service.retry(parent.id, None, "key", {"priority": 7})
    with pytest.raises(KeyReused):
        place.service.retry(parent.id, None, "key", {"priority": 8})


def test_a_job_starts_from_a_checkpoint_of_another(place: Place) -> None:
    source = failed(place, name="source")
    for ref in (source.id, "source"):
        job = place.submit(start_from={"job": ref}, name="source", command=["train", "100"])
        assert job.origin is not None
        assert (job.parent, job.origin.job_id, job.origin.step) == (None, source.id, source.checkpoint_step)
        assert code(place.service.delete, source.id) == "checkpoint_in_use"
        place.look(90)
        assert (place.service.job(job.id).state, place.service.job(job.id).best_step) == (JobState.SUCCEEDED, 100)
        messages = [e.message for e in place.store.events(job.id, 200, None)[0]]
        assert f"resuming from the checkpoint of step {source.checkpoint_step}" in messages
        place.service.delete(job.id)  # else it is the newest of that name
    older = place.service.starts_from(spec(start_from={"job": source.id, "step": 20}))
    assert older is not None
    assert older.step == 20


def test_a_start_that_is_not_possible_names_its_field(place: Place) -> None:
    source = failed(place)

    def refused(**start: Any) -> str:
        before = place.store.jobs(None, {}, 50, None)
        with pytest.raises(InvalidSpec) as caught:
            place.submit(start_from=start)
        assert place.store.jobs(None, {}, 50, None) == before
        return str(caught.value)

    assert refused(job="nothing") == "start_from.job: no job has the id or name 'nothing'; `keepstep ls` lists them"
    assert refused(job=source.id, step=7).startswith(f"start_from.step: job {source.id} has no checkpoint of step 7")
    fresh = place.submit(name="fresh")
    assert refused(job=fresh.id).startswith(f"start_from.job: job {fresh.id} has no intact checkpoint; choose another job")
    for checkpoint in place.store.checkpoints(source.id, 9, None)[0]:
        place.store.save_check(source.id, CheckpointCheck(checkpoint.url, 1.0, "a byte was changed"))
    assert "start_from.step: the checkpoint of step 20 is damaged" in refused(job=source.id, step=20)
    assert "no intact checkpoint" in refused(job=source.id)


def test_only_a_pinned_checkpoint_of_a_running_job_is_taken(place: Place) -> None:
    source = place.submit(command=["train", "1000"])
    while (place.service.job(source.id).checkpoint_step or 0) < 40:
        place.look()
    wanted = spec(start_from={"job": source.id})
    with pytest.raises(InvalidSpec, match=f"pin it first: `keepstep checkpoints pin {source.id} 40`"):
        place.service.starts_from(wanted)
    (older,) = (c for c in place.store.checkpoints(source.id, 9, None)[0] if c.step == 20)
    place.store.save_pin(source.id, older.url, 1.0)
    origin = place.service.starts_from(wanted)
    assert origin is not None
    assert origin.step == 20


STANDING = {
    Standing.PENDING: (JobState.PENDING, Desired.RUN),
    Standing.ACTIVE: (JobState.RUNNING, Desired.RUN),
    Standing.SUSPENDING: (JobState.RUNNING, Desired.SUSPEND),
    Standing.SUSPENDED: (JobState.SUSPENDED, Desired.SUSPEND),
    Standing.CANCELLING: (JobState.CANCELLING, Desired.CANCEL),
    Standing.ENDED: (JobState.FAILED, Desired.RUN),
    Standing.CANCELLED: (JobState.CANCELLED, Desired.CANCEL),
}


@pytest.mark.parametrize(("verb", "at"), [(verb, at) for verb in TABLE for at in Standing])
def test_every_verb_does_what_its_table_says(place: Place, verb: Verb, at: Standing) -> None:
    state, desired = STANDING[at]
    job = place.submit()
    known = place.store.save_intent(replace(job, desired=desired), Event(job.id, 1.0, "Wanted", "so it was"))
    place.store.save_step(JobStep(replace(known, state=state, ended_at=1.0 if state.final else None), None), place.lease.require())
    before, said = place.service.job(job.id), TABLE[verb][at]
    if not isinstance(said, Effect):
        assert code(getattr(place.service, verb), job.id) == said
        assert place.service.job(job.id) == before
        return
    getattr(place.service, verb)(job.id)
    if verb is Verb.RETRY:
        assert place.service.job(job.id) == before
        assert {j.parent for j in place.store.jobs(None, {}, 9, None)[0]} == {job.id, None}
    elif verb is Verb.DELETE:
        assert code(place.service.job, job.id) == "job_not_found"
    else:
        assert (place.service.job(job.id) == before) == (said is Effect.ALREADY)


def test_only_an_ended_job_that_keeps_nothing_pinned_is_deleted(place: Place, tmp_path: Path) -> None:
    other, job = place.submit(), place.submit()
    folder = tmp_path / "jobs" / job.id
    (folder / "checkpoints").mkdir(parents=True)
    assert code(place.service.delete, job.id) == "job_not_final"
    assert code(place.service.delete, "a") == "id_needed"
    place.look(40)
    record = CheckpointRecord(job.id, 1, 0, 20, str(folder / "checkpoints/x"), 1, 1, 1, 1.0, 1.0)
    known = place.service.job(job.id)
    place.store.save_step(JobStep(known, None, checkpoints=(record,)), place.lease.require())
    place.store.save_pin(job.id, record.url, 1.0)
    assert code(place.service.delete, job.id) == "checkpoint_pinned"
    assert folder.exists()
    place.store.save_pin(job.id, record.url, None)
    place.service.delete(job.id)
    assert not folder.exists()
    assert code(place.service.job, job.id) == "job_not_found"
    assert code(place.service.delete, job.id) == "job_not_found"
    assert place.store.events(job.id, 50, None)[0] == []
    assert place.service.job(other.id).state is JobState.SUCCEEDED


def test_a_job_whose_folder_cannot_be_removed_is_kept(place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = place.submit()
    place.look(40)
    (tmp_path / "jobs" / job.id).mkdir(parents=True)
    with monkeypatch.context() as patched:
        patched.setattr("shutil.rmtree", lambda *_, **__: None)
        with pytest.raises(Unavailable, match="cannot be removed"):
            place.service.delete(job.id)
    assert place.service.job(job.id).id == job.id
    place.service.delete(job.id)
    assert code(place.service.job, job.id) == "job_not_found"


@pytest.mark.parametrize("looks", range(12))
def test_cancel_at_any_moment_leaves_nothing(place: Place, looks: int) -> None:
    job = place.submit(timeouts={"grace_s": 2})
    place.look(looks, seconds=0.7)
    place.service.cancel(job.id)
    place.look(15)
    assert place.service.job(job.id).state is JobState.CANCELLED
    assert place.cluster.groups == {}


def test_a_name_shared_by_active_jobs_is_ambiguous(place: Place) -> None:
    ids = {place.submit().id, place.submit().id}
    with pytest.raises(Refused, match=" and | ".join(ids)) as caught:
        place.service.cancel("a")
    assert caught.value.code == "ambiguous_name"
    place.service.cancel(ids.pop())
    place.look()
    assert place.service.cancel("a").id == ids.pop()


def test_drills_need_a_running_job_and_a_valid_rank(place: Place) -> None:
    job = place.submit()
    assert code(place.service.drill, job.id, "kill", 0) == "job_not_running"
    place.look(8)
    assert place.service.job(job.id).state is JobState.RUNNING
    assert code(place.service.drill, job.id, "kill", 1) == "rank_out_of_range"
    assert place.service.drill(job.id, "kill", 0) == "kill: rank 0"
    assert code(place.service.drill, job.id, "kill", 0) == "drill_not_possible"


def test_ids_are_new_each_time() -> None:
    assert len({new_job_id() for _ in range(1000)}) == 1000


def test_a_retry_finds_checkpoints_that_were_never_reported(place: Place) -> None:
    parent = failed(place)
    folder = place.cluster.storage.commits[parent.id]
    old = list(folder)
    newest = max(folder.values(), key=lambda record: record.step)
    folder.clear()  # by retention
    for step in (900, 920):
        url = f"/storage/jobs/{parent.id}/{step}.1.0"
        folder[url] = replace(newest, step=step, url=url, committed_at=newest.committed_at + step)
    child, _ = place.service.retry(parent.id)
    assert child.origin is not None
    assert (child.origin.step, child.origin.url in folder) == (920, True)
    listed = place.store.checkpoints(parent.id, 99, None)[0]
    assert [c.step for c in listed] == [920, 900]
    assert place.service.job(parent.id).checkpoint_step == 920
    assert not {c.url for c in listed} & set(old)


def test_what_an_attempt_left_in_storage_is_listed_when_it_is_over(place: Place) -> None:
    job = place.submit(command=["train", "45"], checkpoint={"keep_last": 9})
    place.look(4)
    (group,) = place.cluster.groups.values()
    unheard = CheckpointRecord(job.id, 1, 0, 3, f"/storage/jobs/{job.id}/3.1.0", 1, 1, 1, 1.0, 0.1)
    group.storage.commits.setdefault(job.id, {})[unheard.url] = unheard
    place.look(60)
    assert place.service.job(job.id).state is JobState.SUCCEEDED
    assert 3 in {c.step for c in place.store.checkpoints(job.id, 99, None)[0]}
