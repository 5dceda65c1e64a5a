"""What a rank does after a step."""

import pytest

from keepstep.run.step_plan import Save, SnapshotStatus, StepPlan, StepRequests, plan_step

STEP = 10
IDLE = SnapshotStatus()
DUE = SnapshotStatus(is_due=True)
NO_REQUEST = StepRequests()


@pytest.mark.parametrize(
    ("status", "requests", "plan"),
    [
        pytest.param(IDLE, NO_REQUEST, StepPlan(), id="nothing is due"),
        pytest.param(DUE, NO_REQUEST, StepPlan(Save.SNAPSHOT), id="the interval has passed"),
        pytest.param(SnapshotStatus(owed=Save.CHECKPOINT), NO_REQUEST, StepPlan(Save.CHECKPOINT), id="a checkpoint is owed"),
        pytest.param(SnapshotStatus(checkpoint_every=5), NO_REQUEST, StepPlan(Save.CHECKPOINT), id="a periodic checkpoint"),
        pytest.param(DUE, StepRequests(checkpoint_at=STEP), StepPlan(Save.CHECKPOINT), id="the agent wants a checkpoint"),
        pytest.param(IDLE, StepRequests(checkpoint_at=STEP - 1), StepPlan(), id="a checkpoint request for a past step is ignored"),
        pytest.param(IDLE, StepRequests(pause_at=STEP - 1), StepPlan(pauses=True), id="a pause stays requested"),
        pytest.param(IDLE, StepRequests(pause_at=STEP + 1, stop_at=STEP + 1), StepPlan(), id="requests for later steps"),
        pytest.param(IDLE, StepRequests(stop_at=STEP - 1), StepPlan(Save.CHECKPOINT, stops=True), id="a stop saves"),
        pytest.param(DUE._replace(ranks_may_drift=True), NO_REQUEST, StepPlan(owed=Save.SNAPSHOT), id="ranks are steps apart"),
    ],
)
def test_a_safe_point_serves_what_is_due(status: SnapshotStatus, requests: StepRequests, plan: StepPlan) -> None:
    assert plan_step(STEP, True, status, requests) == plan


def test_a_step_that_is_not_a_safe_point_postpones_everything() -> None:
    assert plan_step(STEP, False, DUE, StepRequests(STEP, STEP, STEP)) == StepPlan(owed=Save.CHECKPOINT)
