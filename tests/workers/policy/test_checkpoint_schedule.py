"""How failures shorten the automatic intervals."""

from dataclasses import replace

import pytest

from tests.workers.make import NOW, group, spec
from workers.contract.messages import CheckpointRecord, Failure, FailureClass
from workers.policy.checkpoint_schedule import checkpoint_interval_s, measure_failure_gap
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.states import Training

DAY = 86_400


def failure(ago_s: float, step: int, cause: FailureCause = FailureCause.SIGNAL, is_drill: bool = False) -> Failure:
    return Failure(NOW - ago_s, FailureClass.INFRASTRUCTURE, cause, "", step, is_drill)


def trained_for(seconds: float, *failures: Failure) -> Group:
    given = replace(spec(), checkpoint=replace(spec().checkpoint, every_steps=None, every_seconds="auto"))
    saved = CheckpointRecord("job-x", 1, 0, 10, "/step-10", 1, 1, 2, NOW, write_seconds=2)
    return replace(group(Training(NOW - 10), given=given, checkpoints=(saved,), failures=failures), started_at=NOW - seconds)


@pytest.mark.parametrize(
    ("age_s", "failures", "gap_s"),
    [
        pytest.param(600, [], None, id="no failure"),
        pytest.param(600, [failure(0, 9)], 600, id="one soon after the start"),
        pytest.param(9 * DAY, [failure(0, 9)], None, id="one after a long time"),
        pytest.param(9 * DAY, [failure(400, 1), failure(300, 2), failure(0, 3)], 200, id="a series"),
        pytest.param(9 * DAY, [failure(10, 9), failure(0, 9)], None, id="a restart that fails again"),
        pytest.param(600, [failure(0, 9, is_drill=True)], None, id="a drill"),
    ],
)
def test_the_gap_between_failures_ignores_drills_repeats_and_a_single_late_failure(
    age_s: float, failures: list[Failure], gap_s: float | None
) -> None:
    assert measure_failure_gap(trained_for(age_s), failures) == gap_s


def test_only_the_loss_of_a_node_brings_checkpoints_sooner() -> None:
    calm_s = checkpoint_interval_s(trained_for(9 * DAY), NOW)
    assert checkpoint_interval_s(trained_for(9 * DAY, failure(60, 9)), NOW) == calm_s
    assert checkpoint_interval_s(trained_for(9 * DAY, failure(60, 9, FailureCause.NODE_LOST)), NOW) < calm_s / 10
