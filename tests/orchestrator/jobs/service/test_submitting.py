"""Submitting, planning and finding jobs, over the real store and a simulated cluster without faults."""

from __future__ import annotations

import pytest

from orchestrator.errors import RefusedError
from orchestrator.scheduling.model.outcomes import JobPlacement, WaitExplanation
from tests.orchestrator.control_plane import Place
from tests.orchestrator.jobs.service.outcomes import error_code
from tests.orchestrator.make import spec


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
