"""Cancel, suspend, resume, delete and drill, over the real store and a simulated cluster without faults."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from orchestrator.accounts.model import Permission, UserRole
from orchestrator.accounts.principal import Principal
from orchestrator.errors import ForbiddenError, Unavailable
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.allowed_requests import TABLE, EffectiveState, JobVerb, VerbEffect
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.jobs.service.outcomes import error_code
from workers.contract.messages import CheckpointRecord


def test_cancel_is_idempotent_and_stops_at_final_jobs(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit()
    with ThreadPoolExecutor(10) as pool:
        answers = list(pool.map(lambda _: control_plane.service.cancel(job.id, 3.0), range(10)))
    assert {answer.stop for answer in answers} == {Stop(StopCause.CANCEL, grace_s=3.0)}
    control_plane.run_passes()
    assert control_plane.service.cancel(job.id).state is JobState.CANCELLED
    assert [e.reason for e in control_plane.store.events(job.id, 200, None)[0]].count("Requested") == 1
    done = control_plane.submit()
    control_plane.run_passes(40)
    assert error_code(control_plane.service.cancel, done.id) == "job_is_final"
    assert error_code(control_plane.service.cancel, "job-zzzzzzzzzzzz") == "job_not_found"


def test_a_second_cancel_may_only_shorten_the_grace(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit(timeouts={"grace_s": 60})
    control_plane.run_passes(8)
    (group,) = control_plane.cluster.groups.values()
    for asked, kept, used in [(None, None, 60), (60, None, 60), (90, None, 60), (40, 40, 40), (None, 40, 40), (50, 40, 40), (5, 5, 5)]:
        assert control_plane.service.cancel(job.id, asked).stop.grace_s == kept
        control_plane.loop.once()
        assert group.grace_s == used
    messages = [e.message for e in control_plane.store.events(job.id, 200, None)[0] if e.message.startswith("KeepStep ")]
    assert messages == ["KeepStep cancelled the job", *(f"KeepStep shortened the grace period to {s} s" for s in (40, 5))]


STATE_AND_STOP = {
    EffectiveState.PENDING: (JobState.PENDING, None),
    EffectiveState.ACTIVE: (JobState.RUNNING, None),
    EffectiveState.SUSPENDING: (JobState.RUNNING, Stop(StopCause.SUSPEND)),
    EffectiveState.SUSPENDED: (JobState.SUSPENDED, Stop(StopCause.SUSPEND)),
    EffectiveState.CANCELLING: (JobState.CANCELLING, Stop(StopCause.CANCEL)),
    EffectiveState.ENDED: (JobState.FAILED, None),
    EffectiveState.CANCELLED: (JobState.CANCELLED, Stop(StopCause.CANCEL)),
}


@pytest.mark.parametrize(("verb", "at"), [(verb, at) for verb in TABLE for at in EffectiveState])
def test_every_verb_does_what_its_table_says(control_plane: SimulatedPlane, verb: JobVerb, at: EffectiveState) -> None:
    state, stop = STATE_AND_STOP[at]
    job = control_plane.submit()
    known = control_plane.store.save_intent(replace(job, stop=stop), JobEvent(job.id, 1.0, "Wanted", "so it was"))
    control_plane.store.save_update(
        JobUpdate(replace(known, state=state, ended_at=1.0 if state.final else None), None), control_plane.lease.require()
    )
    before, expected = control_plane.service.job(job.id), TABLE[verb][at]
    service = {JobVerb.RETRY: control_plane.submission, JobVerb.DELETE: control_plane.deletion}.get(verb, control_plane.service)
    if not isinstance(expected, VerbEffect):
        assert error_code(getattr(service, verb), job.id) == expected
        assert control_plane.service.job(job.id) == before
        return
    getattr(service, verb)(job.id)
    if verb is JobVerb.RETRY:
        assert control_plane.service.job(job.id) == before
        assert {j.parent for j in control_plane.store.jobs(None, {}, 9, None)[0]} == {job.id, None}
    elif verb is JobVerb.DELETE:
        assert error_code(control_plane.service.job, job.id) == "job_not_found"
    else:
        assert (control_plane.service.job(job.id) == before) == (expected is VerbEffect.ALREADY)


@pytest.mark.slow
def test_only_an_ended_job_that_keeps_nothing_pinned_is_deleted(control_plane: SimulatedPlane, tmp_path: Path) -> None:
    other, job = control_plane.submit(), control_plane.submit()
    folder = tmp_path / "jobs" / job.id
    (folder / "checkpoints").mkdir(parents=True)
    assert error_code(control_plane.deletion.delete, job.id) == "job_not_final"
    assert error_code(control_plane.deletion.delete, "a") == "id_needed"
    control_plane.run_passes(40)
    record = CheckpointRecord(job.id, 1, 0, 20, str(folder / "checkpoints/x"), 1, 1, 1, 1.0, 1.0)
    known = control_plane.service.job(job.id)
    control_plane.store.save_update(JobUpdate(known, None, checkpoints=(record,)), control_plane.lease.require())
    control_plane.store.save_pin(job.id, record.url, 1.0)
    assert error_code(control_plane.deletion.delete, job.id) == "checkpoint_pinned"
    assert folder.exists()
    control_plane.store.save_pin(job.id, record.url, None)
    control_plane.deletion.delete(job.id)
    assert not folder.exists()
    assert error_code(control_plane.service.job, job.id) == "job_not_found"
    assert error_code(control_plane.deletion.delete, job.id) == "job_not_found"
    assert control_plane.store.events(job.id, 50, None)[0] == []
    assert control_plane.service.job(other.id).state is JobState.SUCCEEDED


def test_a_job_whose_folder_cannot_be_removed_is_kept(
    control_plane: SimulatedPlane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = control_plane.submit()
    control_plane.run_passes(40)
    (tmp_path / "jobs" / job.id).mkdir(parents=True)
    with monkeypatch.context() as patched:
        patched.setattr("os.rmdir", lambda *_, **__: None)
        with pytest.raises(Unavailable, match="cannot be removed"):
            control_plane.deletion.delete(job.id)
    assert control_plane.service.job(job.id).id == job.id
    control_plane.deletion.delete(job.id)
    assert error_code(control_plane.service.job, job.id) == "job_not_found"


def test_the_drill_gpu_needs_the_right_to_drain_and_is_stored(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit()
    control_plane.run_passes(8)
    submitter = Principal("ann", "ann", UserRole.SUBMITTER, frozenset({job.project}), Permission.RUN)
    with pytest.raises(ForbiddenError):
        control_plane.drills.acting_for(submitter).drill(job.id, "gpu", 0)
    control_plane.drills.acting_for(replace(submitter, role=UserRole.OPERATOR)).drill(job.id, "gpu", 0)
    assert [view.jobs for view in control_plane.node_service.nodes() if view.record.drill_at] == [[job.id]]
    assert error_code(control_plane.drills.drill, job.id, "gpu", 0) == "drill_not_possible"


def test_drills_need_a_running_job_and_a_valid_rank(control_plane: SimulatedPlane) -> None:
    job = control_plane.submit()
    assert error_code(control_plane.drills.drill, job.id, "kill", 0) == "job_not_running"
    control_plane.run_passes(8)
    assert control_plane.service.job(job.id).state is JobState.RUNNING
    assert error_code(control_plane.drills.drill, job.id, "kill", 1) == "rank_out_of_range"
    assert control_plane.drills.drill(job.id, "kill", 0) == "kill: rank 0"
    assert error_code(control_plane.drills.drill, job.id, "kill", 0) == "drill_not_possible"
