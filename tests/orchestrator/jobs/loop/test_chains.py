"""Jobs with ``after``."""

from __future__ import annotations

import pytest

from orchestrator.errors import RefusedError
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from orchestrator.jobs.spec.errors import InvalidSpecError
from tests.orchestrator.jobs.loop.conftest import Lab
from tests.orchestrator.make import ROOTS, spec

S = JobState


@pytest.mark.exhaustive
@pytest.mark.parametrize("early", [False, True], ids=["submitted before its end", "submitted after it"])
@pytest.mark.parametrize(("end", "run"), [(S.SUCCEEDED, "succeeded ended"), (S.FAILED, "failed ended"), (S.CANCELLED, "ended")])
def test_the_end_of_the_parent_decides(lab: Lab, end: JobState, run: str, early: bool) -> None:
    parent = lab.submit(name="prepare", success={"steps": 21 if end is S.FAILED else 20})
    if end is S.CANCELLED:
        lab.service.cancel(parent.id)
    if early:
        lab.until(parent)
    children = {state: lab.submit(after=[{"job": "prepare", "state": state}]) for state in ("succeeded", "failed", "ended")}
    lab.submit(name="prepare", command=["train", "9999"])  # takes the name
    ended_at = lab.until(parent).ended_at or 0.0
    lab.look()
    for state, child in children.items():
        if state in run:
            assert (lab.until(child).started_at or 0.0) > ended_at
        else:
            child = lab.get(child)
            assert (child.state, child.reason, f"prepare ({parent.id}) ended as {end}" in child.message) == (
                S.CANCELLED,
                "Cancelled",
                True,
            )


@pytest.mark.exhaustive
def test_a_suspension_or_restart_is_no_end_and_the_wait_is_not_time_in_the_queue(lab: Lab) -> None:
    parent = lab.submit(command=["train", "300"])
    child = lab.submit(name="b", after=[{"job": parent.id, "state": "ended"}])
    assert lab.planner.plan(spec(after=[{"job": child.id}])).message == f"waits until b ({child.id}) has succeeded"  # type: ignore[union-attr]
    lab.until(parent, lambda job: job.step)
    lab.drills.drill(parent.id, "kill", 0)
    lab.until(parent, lambda job: job.restarts)
    lab.service.suspend(parent.id)
    lab.look(20, 100)
    assert (lab.get(child).state, lab.get(child).reason) == (S.PENDING, "WaitingForJob")
    lab.service.resume(parent.id)
    assert lab.until(child).waits.queued_s < 5


def test_a_cancel_runs_down_the_chain(lab: Lab) -> None:
    first = lab.submit()
    second = lab.submit(after=[{"job": first.id}])
    third = lab.submit(after=[{"job": second.id}])
    lab.service.cancel(first.id)
    lab.look(3)
    assert lab.get(third).reason == "Cancelled"


@pytest.mark.exhaustive
def test_a_child_reads_the_output_of_its_parent(lab: Lab) -> None:
    parent = lab.submit(name="tune", outputs={"model": "out"})
    inputs = {"model": {"job": "tune", "output": "model"}}
    with pytest.raises(InvalidSpecError, match="add `after"):
        lab.submit(inputs=inputs)
    with pytest.raises(InvalidSpecError, match="will store no output 'other'"):
        lab.submit(inputs={"model": {"job": "tune", "output": "other"}}, after=[{"job": "tune"}])
    child = lab.until(lab.submit(inputs=inputs, after=[{"job": "tune"}]), lambda job: job.attempt)
    attempt = lab.store.attempt(child.id, 1)
    assert attempt is not None
    assert build_group_spec(child, attempt, ROOTS).inputs[0].url == f"/storage/jobs/{parent.id}/outputs/model"
    with pytest.raises(RefusedError, match=f"an input of {child.id}"):
        lab.deletion.delete(parent.id)


def test_an_unknown_parent_is_refused(lab: Lab) -> None:
    with pytest.raises(InvalidSpecError, match=r"after\.0\.job: no job has the id or name 'a'"):
        lab.submit(after=[{"job": "a"}])
