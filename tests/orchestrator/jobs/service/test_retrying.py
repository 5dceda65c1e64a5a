"""Retries and starts from another job's checkpoint, over the real store and a simulated cluster without faults."""

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.errors import KeyReusedError
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.spec.errors import InvalidSpecError
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.jobs.service.outcomes import error_code, failed_job
from tests.orchestrator.make import spec
from workers.contract.messages import CheckpointCheck, CheckpointRecord


@pytest.mark.slow
def test_a_retry_is_a_new_job_that_continues_from_the_newest_checkpoint(control_plane: SimulatedPlane) -> None:
    parent = failed_job(control_plane, secrets={"TOKEN": "hunter2"})
    assert error_code(control_plane.submission.retry, control_plane.submit().id) == "job_not_final"
    child, created = control_plane.submission.retry(parent.id)
    assert (created, child.parent, child.spec, child.name) == (True, parent.id, parent.spec, parent.name)
    assert child.origin is not None
    assert (child.origin.job_id, child.origin.step) == (parent.id, parent.checkpoint_step)
    assert control_plane.submission.retry(parent.id) == (child, False)
    assert error_code(control_plane.deletion.delete, parent.id) == "checkpoint_in_use"
    control_plane.run_passes(90)
    ended = control_plane.service.job(child.id)
    assert (ended.state, ended.best_step, ended.failures) == (JobState.SUCCEEDED, 100, ())
    assert control_plane.cluster.secrets[f"{child.id}.1"] == {"TOKEN": "hunter2"}
    messages = [e.message for e in control_plane.store.events(child.id, 200, None)[0]]
    assert f"starting on node0, from the checkpoint of step {parent.checkpoint_step}" in messages
    assert control_plane.service.job(parent.id) == parent
    second, created = control_plane.submission.retry(parent.id)
    assert (created, second.id != child.id) == (True, True)
    control_plane.service.cancel(second.id)
    control_plane.run_passes(3)
    control_plane.deletion.delete(parent.id)
    assert control_plane.service.job(child.id).parent == parent.id


@pytest.mark.parametrize("ending", ["bug", "timeout", "cancel", "cancel in a restart", "force", "force after cancel"])
def test_a_retry_continues_at_the_last_step_unless_the_cancel_was_forced(control_plane: SimulatedPlane, ending: str) -> None:
    timeouts = {"grace_s": 2} | ({"run_hours": 0.004} if ending == "timeout" else {})
    job = control_plane.submit(command=["train", "1000"], timeouts=timeouts, restart={"max_user_errors": 0})
    while (control_plane.service.job(job.id).step or 0) < 5:
        control_plane.run_passes()
    if how := {"bug": "bug", "cancel in a restart": "kill"}.get(ending):
        control_plane.cluster.groups[job.id, 1].rank_fails(how, control_plane.clock.now())
    if "cancel" in ending:
        control_plane.service.cancel(job.id)
    if "force" in ending:
        control_plane.service.cancel(job.id, force=True)
    control_plane.run_passes(40)
    ended, origin = control_plane.service.job(job.id), control_plane.submission.retry(job.id)[0].origin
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
def test_a_retry_skips_states_that_nan_has_ruined(
    control_plane: SimulatedPlane, marks: list[dict[str, bool]], stop_on_nan: bool, step: int | None
) -> None:
    job = control_plane.submit(restart={"stop_on_nan": stop_on_nan})
    control_plane.service.cancel(job.id)
    control_plane.run_passes()
    records = [CheckpointRecord(job.id, 1, 0, at, f"/c/{at}", 1, 1, 1, at, 0.1, **mark) for at, mark in zip((10, 20), marks, strict=True)]
    control_plane.cluster.storage.commits[job.id] = {record.url: record for record in records}
    child = control_plane.submission.retry(job.id)[0]
    assert (child.origin and child.origin.step) == step
    assert ("NaN has ruined the newest state, of step 20" in control_plane.store.events(child.id, 9, None)[0][0].message) == (step != 20)
    assert control_plane.submission.retry_starts_from(control_plane.service.job(job.id), 20) is not None
    if step is not None:
        follower = control_plane.submit(start_from={"job": job.id})
        assert ("NaN has ruined the newest state" in control_plane.store.events(follower.id, 9, None)[0][0].message) == (step != 20)


@pytest.mark.slow
def test_a_retry_starts_from_the_requested_step(control_plane: SimulatedPlane) -> None:
    parent = failed_job(control_plane)
    known = control_plane.store.checkpoints(parent.id, 9, None)[0]
    assert error_code(control_plane.submission.retry, parent.id, 7) == "checkpoint_not_found"
    child, _ = control_plane.submission.retry(parent.id, 20)
    assert child.origin is not None
    assert child.origin.step == 20
    newest, created = control_plane.submission.retry(parent.id)
    assert created
    assert newest.origin is not None
    control_plane.store.save_check(parent.id, CheckpointCheck(known[0].url, control_plane.clock.at + 1, "a byte was changed"))
    assert error_code(control_plane.submission.retry, parent.id, known[0].step) == "checkpoint_damaged"
    older = control_plane.submission.retry(parent.id)[0]
    assert older.origin is not None
    assert older.origin.step == known[1].step
    for checkpoint in known:
        control_plane.store.save_check(parent.id, CheckpointCheck(checkpoint.url, control_plane.clock.at + 2, "a byte was changed"))
    assert error_code(control_plane.submission.retry, parent.id) == "no_sound_checkpoint"


@pytest.mark.slow
def test_a_retry_of_a_retry_that_made_nothing_starts_where_that_one_did(control_plane: SimulatedPlane) -> None:
    parent = failed_job(control_plane)
    child, _ = control_plane.submission.retry(parent.id)
    control_plane.service.cancel(child.id)
    control_plane.run_passes()
    grandchild, _ = control_plane.submission.retry(child.id)
    assert (grandchild.parent, grandchild.origin) == (child.id, child.origin)
    assert error_code(control_plane.deletion.delete, parent.id) == "checkpoint_in_use"
    control_plane.service.cancel(grandchild.id)
    control_plane.run_passes()
    control_plane.deletion.delete(parent.id)
    assert error_code(control_plane.submission.retry, child.id) == "parent_deleted"


@pytest.mark.slow
def test_a_retry_continues_with_other_settings(control_plane: SimulatedPlane) -> None:
    parent = failed_job(control_plane, secrets={"TOKEN": "hunter2", "OLD": "x"}, env={"LR": "1e-3"})
    same, _ = control_plane.submission.retry(parent.id)
    asked = {"env.LR": "1e-4", "checkpoint.every_steps": 50, "secrets.TOKEN": "new", "secrets.OLD": None}
    child, created = control_plane.submission.retry(parent.id, changes=asked)
    assert (created, child.id != same.id, child.origin) == (True, True, same.origin)
    assert (child.spec.env, child.spec.checkpoint.every_steps, child.spec.command) == ({"LR": "1e-4"}, 50, parent.spec.command)
    assert control_plane.secrets.decrypt_for_job(child.id, child.spec.secrets).values == {"TOKEN": "new"}
    assert control_plane.submission.retry(parent.id, changes=asked) == (child, False)
    assert control_plane.submission.retry(parent.id) == (same, False)
    assert error_code(lambda: control_plane.submission.retry(parent.id, changes={**asked, "secrets.TOKEN": "newer"})) == "retry_is_active"
    message = control_plane.store.events(child.id, 9, None)[0][0].message
    assert message.endswith("; changed: checkpoint.every_steps, env.LR, secrets.OLD, secrets.TOKEN")
    assert error_code(lambda: control_plane.submission.retry(parent.id, changes={"bundle": "b" * 64})) == "bundle_not_found"
    control_plane.store_bundle("a" * 64)
    assert control_plane.submission.retry(parent.id, changes={"bundle": "a" * 64})[0].spec.bundle == "a" * 64
    control_plane.submission.retry(parent.id, None, "key", {"priority": 7})
    with pytest.raises(KeyReusedError):
        control_plane.submission.retry(parent.id, None, "key", {"priority": 8})


@pytest.mark.slow
def test_a_job_starts_from_a_checkpoint_of_another(control_plane: SimulatedPlane) -> None:
    source = failed_job(control_plane, name="source")
    for ref in (source.id, "source"):
        job = control_plane.submit(start_from={"job": ref}, name="source", command=["train", "100"])
        assert job.origin is not None
        assert (job.parent, job.origin.job_id, job.origin.step) == (None, source.id, source.checkpoint_step)
        assert error_code(control_plane.deletion.delete, source.id) == "checkpoint_in_use"
        control_plane.run_passes(90)
        assert (control_plane.service.job(job.id).state, control_plane.service.job(job.id).best_step) == (JobState.SUCCEEDED, 100)
        messages = [e.message for e in control_plane.store.events(job.id, 200, None)[0]]
        assert f"starting on node0, from the checkpoint of step {source.checkpoint_step}" in messages
        control_plane.deletion.delete(job.id)  # else it is the newest of that name
    older = control_plane.validator.starts_from(spec(start_from={"job": source.id, "step": 20}))
    assert older is not None
    assert older.step == 20


@pytest.mark.slow
def test_a_start_that_is_not_possible_names_its_field(control_plane: SimulatedPlane) -> None:
    source = failed_job(control_plane)

    def refused(**start: Any) -> str:
        before = control_plane.store.jobs(None, {}, 50, None)
        with pytest.raises(InvalidSpecError) as caught:
            control_plane.submit(start_from=start)
        assert control_plane.store.jobs(None, {}, 50, None) == before
        return str(caught.value)

    assert refused(job="nothing").startswith("start_from.job: no job has the id or name 'nothing' in project default; ")
    assert refused(job=source.id, step=7).startswith(f"start_from.step: job {source.id} has no checkpoint of step 7")
    fresh = control_plane.submit(name="fresh")
    assert refused(job=fresh.id).startswith(f"start_from.job: job {fresh.id} has no intact checkpoint; choose another job")
    for checkpoint in control_plane.store.checkpoints(source.id, 9, None)[0]:
        control_plane.store.save_check(source.id, CheckpointCheck(checkpoint.url, control_plane.clock.at + 1, "a byte was changed"))
    assert "start_from.step: the checkpoint of step 20 is damaged" in refused(job=source.id, step=20)
    assert "no intact checkpoint" in refused(job=source.id)


def test_only_a_pinned_checkpoint_of_a_running_job_is_taken(control_plane: SimulatedPlane) -> None:
    source = control_plane.submit(command=["train", "1000"])
    while (control_plane.service.job(source.id).checkpoint_step or 0) < 40:
        control_plane.run_passes()
    wanted = spec(start_from={"job": source.id})
    with pytest.raises(InvalidSpecError, match=f"pin it first: `keepstep job checkpoints pin {source.id} 40`"):
        control_plane.validator.starts_from(wanted)
    (older,) = (c for c in control_plane.store.checkpoints(source.id, 9, None)[0] if c.step == 20)
    control_plane.store.save_pin(source.id, older.url, 1.0)
    origin = control_plane.validator.starts_from(wanted)
    assert origin is not None
    assert origin.step == 20


@pytest.mark.slow
def test_a_retry_finds_checkpoints_that_were_never_reported(control_plane: SimulatedPlane) -> None:
    parent = failed_job(control_plane)
    folder = control_plane.cluster.storage.commits[parent.id]
    old = list(folder)
    newest = max(folder.values(), key=lambda record: record.step)
    folder.clear()  # by retention
    for step in (900, 920):
        url = f"/storage/jobs/{parent.id}/{step}.1.0"
        folder[url] = replace(newest, step=step, url=url, committed_at=newest.committed_at + step)
    child, _ = control_plane.submission.retry(parent.id)
    assert child.origin is not None
    assert (child.origin.step, child.origin.url in folder) == (920, True)
    listed = control_plane.store.checkpoints(parent.id, 99, None)[0]
    assert [c.step for c in listed] == [920, 900]
    assert control_plane.service.job(parent.id).checkpoint_step == 920
    assert not {c.url for c in listed} & set(old)


@pytest.mark.slow
def test_what_an_attempt_left_in_storage_is_listed_when_it_is_over(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit(command=["train", "45"], checkpoint={"keep_last": 9})
    control_plane.run_passes(4)
    (group,) = control_plane.cluster.groups.values()
    unheard = CheckpointRecord(job.id, 1, 0, 3, f"/storage/jobs/{job.id}/3.1.0", 1, 1, 1, 1.0, 0.1)
    group.storage.commits.setdefault(job.id, {})[unheard.url] = unheard
    control_plane.run_passes(60)
    assert control_plane.service.job(job.id).state is JobState.SUCCEEDED
    assert 3 in {c.step for c in control_plane.store.checkpoints(job.id, 99, None)[0]}
