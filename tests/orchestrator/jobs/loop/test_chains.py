"""Jobs with ``after``."""

import pytest

from orchestrator.errors import RefusedError
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from orchestrator.jobs.spec.errors import InvalidSpecError
from tests.orchestrator.jobs.loop.conftest import PricedPlane
from tests.orchestrator.make import ROOTS, spec

S = JobState


@pytest.mark.exhaustive
@pytest.mark.parametrize("early", [False, True], ids=["submitted before its end", "submitted after it"])
@pytest.mark.parametrize(("end", "states_that_run"), [(S.SUCCEEDED, "succeeded ended"), (S.FAILED, "failed ended"), (S.CANCELLED, "ended")])
def test_a_child_runs_only_if_its_parent_ends_in_the_awaited_state(
    priced_plane: PricedPlane, end: JobState, states_that_run: str, early: bool
) -> None:
    parent = priced_plane.submit(name="prepare", success={"steps": 21 if end is S.FAILED else 20})
    if end is S.CANCELLED:
        priced_plane.service.cancel(parent.id)
    if early:
        priced_plane.until(parent)
    children = {state: priced_plane.submit(after=[{"job": "prepare", "state": state}]) for state in ("succeeded", "failed", "ended")}
    priced_plane.submit(name="prepare", command=["train", "9999"])  # takes the name
    ended_at = priced_plane.until(parent).ended_at or 0.0
    priced_plane.run_passes()
    for state, child in children.items():
        if state in states_that_run:
            assert (priced_plane.until(child).started_at or 0.0) > ended_at
        else:
            child = priced_plane.get(child)
            assert (child.state, child.reason, f"prepare ({parent.id}) ended as {end}" in child.message) == (
                S.CANCELLED,
                "Cancelled",
                True,
            )


@pytest.mark.exhaustive
def test_a_suspension_or_restart_is_no_end_and_the_wait_is_not_time_in_the_queue(priced_plane: PricedPlane) -> None:
    parent = priced_plane.submit(command=["train", "300"])
    child = priced_plane.submit(name="b", after=[{"job": parent.id, "state": "ended"}])
    assert priced_plane.planner.plan(spec(after=[{"job": child.id}])).message == f"waits until b ({child.id}) has succeeded"  # type: ignore[union-attr]
    priced_plane.until(parent, lambda job: job.step)
    priced_plane.drills.drill(parent.id, "kill", 0)
    priced_plane.until(parent, lambda job: job.restarts)
    priced_plane.service.suspend(parent.id)
    priced_plane.run_passes(20, 100)
    assert (priced_plane.get(child).state, priced_plane.get(child).reason) == (S.PENDING, "WaitingForJob")
    priced_plane.service.resume(parent.id)
    assert priced_plane.until(child).waits.queued_s < 5


def test_a_cancel_runs_down_the_chain(priced_plane: PricedPlane) -> None:
    first = priced_plane.submit()
    second = priced_plane.submit(after=[{"job": first.id}])
    third = priced_plane.submit(after=[{"job": second.id}])
    priced_plane.service.cancel(first.id)
    priced_plane.run_passes(3)
    assert priced_plane.get(third).reason == "Cancelled"


@pytest.mark.exhaustive
def test_a_child_reads_the_output_of_its_parent(priced_plane: PricedPlane) -> None:
    parent = priced_plane.submit(name="tune", outputs={"model": "out"})
    inputs = {"model": {"job": "tune", "output": "model"}}
    with pytest.raises(InvalidSpecError, match="add `after"):
        priced_plane.submit(inputs=inputs)
    with pytest.raises(InvalidSpecError, match="will store no output 'other'"):
        priced_plane.submit(inputs={"model": {"job": "tune", "output": "other"}}, after=[{"job": "tune"}])
    child = priced_plane.until(priced_plane.submit(inputs=inputs, after=[{"job": "tune"}]), lambda job: job.attempt)
    attempt = priced_plane.store.attempt(child.id, 1)
    assert attempt is not None
    assert build_group_spec(child, attempt, ROOTS).inputs[0].url == f"/storage/jobs/{parent.id}/outputs/model"
    with pytest.raises(RefusedError, match=f"an input of {child.id}"):
        priced_plane.deletion.delete(parent.id)


def test_an_unknown_parent_is_refused(priced_plane: PricedPlane) -> None:
    with pytest.raises(InvalidSpecError, match=r"after\.0\.job: no job has the id or name 'a'"):
        priced_plane.submit(after=[{"job": "a"}])
