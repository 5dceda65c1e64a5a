"""Submitting, planning and finding jobs, over the real store and a simulated cluster without faults."""

import pytest

from orchestrator.errors import RefusedError
from orchestrator.scheduling.model import JobPlacement, WaitExplanation
from tests.orchestrator.control_plane import SimulatedPlane
from tests.orchestrator.jobs.service.outcomes import error_code
from tests.orchestrator.make import spec


def test_a_bundle_must_have_been_uploaded(control_plane: SimulatedPlane) -> None:
    control_plane.store_bundle("a" * 64)
    assert control_plane.submit(bundle="a" * 64).spec.bundle == "a" * 64
    assert error_code(control_plane.submission.submit, spec(bundle="b" * 64), None, "") == "bundle_not_found"


def test_plan_predicts_the_placement_and_changes_nothing(control_plane: SimulatedPlane) -> None:
    assert isinstance(control_plane.planner.plan(spec()), JobPlacement)
    control_plane.submit(resources={"cpus_per_node": 4})
    control_plane.clock.at += 1
    answer = control_plane.planner.plan(spec())
    assert isinstance(answer, WaitExplanation)
    assert len(control_plane.store.jobs(None, {}, 50, None)[0]) == 1


def test_a_name_shared_by_active_jobs_is_ambiguous(control_plane: SimulatedPlane) -> None:
    ids = {control_plane.submit().id, control_plane.submit().id}
    with pytest.raises(RefusedError, match=" and | ".join(ids)) as caught:
        control_plane.service.cancel("a")
    assert caught.value.code == "ambiguous_name"
    control_plane.service.cancel(ids.pop())
    control_plane.run_passes()
    assert control_plane.service.cancel("a").id == ids.pop()
