"""Submitting, planning and finding jobs, over the real store and a simulated cluster without faults."""

from __future__ import annotations

import pytest

from orchestrator.errors import KeyReusedError, RefusedError
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.service.submission import new_job_id
from orchestrator.jobs.spec.job_spec import JOB_ID
from orchestrator.scheduling.model.outcomes import JobPlacement, WaitExplanation
from tests.orchestrator.control_plane import Place
from tests.orchestrator.jobs.service.outcomes import error_code
from tests.orchestrator.make import spec


def test_a_job_runs_to_its_end(place: Place) -> None:
    job = place.submit()
    assert JOB_ID.fullmatch(job.id)
    assert place.wake.is_set()
    place.look(40)
    ended = place.service.job("a")
    assert (ended.id, ended.state, ended.reason, ended.best_step) == (job.id, JobState.SUCCEEDED, "Completed", 20)
    assert [a.state for a in place.store.attempts(job.id)] == ["ENDED"]
    reasons = [e.reason for e in place.store.events(job.id, 200, None)[0]]
    assert {"Queued", "Starting", "Training", "Completed"} <= set(reasons)
    assert [r.rank for r in place.store.attempts(job.id)[0].ranks] == [0]
    assert place.loop.errors == 0


def test_submit_is_idempotent_by_key(place: Place) -> None:
    first, new = place.submission.submit(spec(), "key", "hash")
    again, renewed = place.submission.submit(spec(), "key", "hash")
    assert (first.id, new, renewed) == (again.id, True, False)
    with pytest.raises(KeyReusedError):
        place.submission.submit(spec(), "key", "other")


def test_a_bundle_must_have_been_uploaded(place: Place) -> None:
    place.store_bundle("a" * 64)
    assert place.submit(bundle="a" * 64).spec.bundle == "a" * 64
    assert error_code(place.submission.submit, spec(bundle="b" * 64), None, "") == "bundle_not_found"


def test_plan_predicts_the_placement_and_changes_nothing(place: Place) -> None:
    assert isinstance(place.planner.plan(spec()), JobPlacement)
    place.submit(resources={"cpus_per_node": 4})
    place.clock.at += 1
    answer = place.planner.plan(spec())
    assert isinstance(answer, WaitExplanation)
    assert len(place.store.jobs(None, {}, 50, None)[0]) == 1


def test_a_name_shared_by_active_jobs_is_ambiguous(place: Place) -> None:
    ids = {place.submit().id, place.submit().id}
    with pytest.raises(RefusedError, match=" and | ".join(ids)) as caught:
        place.service.cancel("a")
    assert caught.value.code == "ambiguous_name"
    place.service.cancel(ids.pop())
    place.look()
    assert place.service.cancel("a").id == ids.pop()


def test_ids_are_new_each_time() -> None:
    assert len({new_job_id() for _ in range(1000)}) == 1000
