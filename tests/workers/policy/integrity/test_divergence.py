"""What follows from NaN."""

from dataclasses import replace
from typing import Any

import pytest

from tests.workers.make import (
    END_REQUEST,
    GENERATION,
    NOW,
    RAISED,
    TRAINS,
    catalog_entry,
    change_group,
    committed,
    ended,
    event_reasons,
    idle,
    observe_ranks,
    rank,
    reason_of,
    spec,
)
from workers.contract.messages import RankReport
from workers.contract.protection import Rollback
from workers.policy.checkpointing import plan_pruning
from workers.policy.endings import ON_REQUEST, SUCCESS
from workers.policy.integrity.divergence import handle_divergence
from workers.policy.integrity.rollback import abandon_states, drop_abandoned, keep_good_checkpoint
from workers.policy.machine import decide_group
from workers.policy.model.actions import SaveCheckpoint
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.states import Saving, State, Terminating, Training

# A script gets 100 steps to restore its weights, so NaN from step 38 counts as lasting at step 138.
NAN_CHECKPOINT, LASTING_NAN = replace(committed(40), ruined=True), rank(1, nan_step=38, step=138)
RECENT_NAN, RECOVERED_NAN = rank(1, nan_step=38, step=137), rank(1, nan_step=38, finite_step=41, step=500)
NAN_METRICS: dict[str, Any] = {"nonfinite": (("loss", 38),), "nonfinite_since": 38}


def after_rollbacks(cause: str, group: Group = TRAINS, count: int = 1) -> Group:
    return group.with_protection(rollbacks=(Rollback(cause, 1, GENERATION - 1, 20, 38, is_done=True),) * count)


@pytest.mark.parametrize(
    ("before", "report", "reason"),
    [
        pytest.param(TRAINS, LASTING_NAN, "non_finite", id="the weights stay NaN"),
        pytest.param(TRAINS, RECENT_NAN, "Training", id="the script may still restore its weights"),
        pytest.param(TRAINS, RECOVERED_NAN, "Training", id="the script has restored its weights"),
        pytest.param(
            TRAINS.with_inventory(checkpoints=(committed(20), replace(NAN_CHECKPOINT, finite=False))),
            RECOVERED_NAN,
            "Training",
            id="the script has restored its weights after a checkpoint with NaN",
        ),
        pytest.param(TRAINS, replace(RECENT_NAN, step_seconds=7), "non_finite", id="slow steps use up the time to restore the weights"),
        pytest.param(after_rollbacks("non_finite"), replace(RECENT_NAN, step_seconds=7), "Training", id="time alone ends no job"),
        pytest.param(after_rollbacks("non_finite", count=2), RECENT_NAN, "NonFinite", id="hangs have cut both waits short"),
        pytest.param(TRAINS, ended(1, nan_step=38), "non_finite", id="the script ends with NaN weights"),
        pytest.param(TRAINS, ended(1, -9, nan_step=38), "non_finite", id="a rank with NaN weights is killed"),
        pytest.param(replace(TRAINS, spec=spec(stop_on_nan=True)), RECENT_NAN, "non_finite", id="stop_on_nan does not wait"),
        pytest.param(TRAINS, replace(RAISED, nan_step=38), "non_finite", id="the script raises with NaN weights"),
        pytest.param(TRAINS.enter(Saving(NOW, SUCCESS)), ended(1, nan_step=40), "non_finite", id="NaN in the last step"),
        pytest.param(after_rollbacks("non_finite"), LASTING_NAN, "NonFinite", id="NaN returns after the rollback"),
        pytest.param(after_rollbacks("non_finite"), rank(1, nan_step=500, step=600), "non_finite", id="new NaN long after a rollback"),
        pytest.param(TRAINS, rank(1, **NAN_METRICS), "Training", id="only metrics are NaN"),
        pytest.param(TRAINS, replace(RAISED, **NAN_METRICS), "non_finite", id="the script raises after NaN metrics"),
        pytest.param(
            TRAINS.with_inventory(checkpoints=(committed(20), NAN_CHECKPOINT)), rank(1), "non_finite", id="only the checkpoint has NaN"
        ),
        pytest.param(
            TRAINS.with_inventory(checkpoints=(committed(20), NAN_CHECKPOINT)),
            rank(1, finite_step=40),
            "Training",
            id="NaN in a saved buffer, but valid weights",
        ),
        pytest.param(TRAINS.with_inventory(checkpoints=(NAN_CHECKPOINT,)), rank(1), "Training", id="the first checkpoint already has NaN"),
        pytest.param(
            TRAINS.with_inventory(checkpoints=(replace(NAN_CHECKPOINT, finite=False),)),
            rank(1),
            "non_finite",
            id="the first checkpoint and its metrics have NaN",
        ),
    ],
)
def test_nan_that_lasts_gets_one_rollback_and_then_ends_the_job(before: Group, report: RankReport, reason: str) -> None:
    decision = decide_group(before, observe_ranks(rank(0), report), NOW)
    assert (reason_of(decision), "Diverged" in event_reasons(decision), decision.group.history.failures) == (
        reason,
        reason == "non_finite",
        (),
    )
    assert ("`keepstep retry job-x --step 20`" in (decision.group.ending.message if decision.group.ending else "")) == (
        reason == "NonFinite"
    )


@pytest.mark.parametrize(("step", "reason"), [(37, "Training"), (38, "non_finite")])
def test_the_write_of_a_good_checkpoint_ends_first(step: int, reason: str) -> None:
    assert (
        reason_of(decide_group(TRAINS, observe_ranks(rank(0), LASTING_NAN, tasks=frozenset({SaveCheckpoint(GENERATION, step)})), NOW))
        == reason
    )


def test_a_job_may_allow_nan() -> None:
    seen = observe_ranks(rank(0), LASTING_NAN)
    decision = decide_group(decide_group(replace(TRAINS, spec=spec(divergence="warn")), seen, NOW).group, seen, NOW)
    assert (reason_of(decision), event_reasons(decision), decision.group.protection.good_steps) == ("Training", ["Diverged"], (37,))


def test_nan_during_a_suspend_is_not_saved() -> None:
    before = replace(TRAINS.enter(Terminating(NOW)), end_request=replace(END_REQUEST, save=True))
    decision = decide_group(before, observe_ranks(ended(0), ended(1, nan_step=40)), NOW)
    assert (reason_of(decision), decision.group.is_rolling_back) == ("Cancelled", True)


@pytest.mark.parametrize(("stops", "reason"), [(False, "Training"), (True, "NonFinite")])
def test_a_job_without_snapshots_says_that_it_cannot_roll_back(stops: bool, reason: str) -> None:
    seen = observe_ranks(*(rank(n, restored_at=None, **NAN_METRICS) for n in (0, 1)))
    decision = decide_group(replace(TRAINS, spec=spec(stop_on_nan=stops)), seen, NOW)
    assert reason_of(decision) == reason
    assert "snapshots" in decision.group.event_log.events[-1].message


@pytest.mark.parametrize(("finite_step", "words"), [(37, "since step 38"), (30, "steps 31 to 38"), (None, "steps 1 to 38")])
def test_the_message_names_all_steps_since_the_last_valid_sample(finite_step: int | None, words: str) -> None:
    assert (
        words
        in decide_group(
            after_rollbacks("non_finite"), observe_ranks(rank(0), replace(LASTING_NAN, finite_step=finite_step)), NOW
        ).group.ending.message
    )


@pytest.mark.parametrize(
    ("changes", "warns"), [({"restored_at": None}, True), ({"finite_step": 40}, False), ({"nonfinite_since": None}, False)]
)
def test_a_job_that_ends_on_nan_metrics_warns_unless_its_weights_are_valid(changes: dict[str, Any], warns: bool) -> None:
    before = change_group(TRAINS.enter(Saving(NOW, SUCCESS)), checkpoints=(), ranks=(ended(0, **NAN_METRICS | changes),))
    decision = decide_group(before, idle(), NOW)
    assert (reason_of(decision), "Diverged" in event_reasons(decision)) == ("Completed", warns)


NAN_ON_PURPOSE = tuple(replace(catalog_entry(step), ruined=step > 10) for step in range(90, 0, -10))


@pytest.mark.parametrize(("cause", "step"), [(FailureCause.NON_FINITE, 10), (FailureCause.REPLICAS_DIFFER, 90)])
def test_only_a_rollback_for_nan_skips_checkpoints_with_nan(cause: FailureCause, step: int) -> None:
    assert drop_abandoned(abandon_states(TRAINS, cause, 95, 96), NAN_ON_PURPOSE)[0].step == step


def test_the_last_checkpoint_before_an_alarm_stays_despite_older_nan() -> None:
    removed = plan_pruning(keep_good_checkpoint(TRAINS, 35), catalog_entry(90).url, NAN_ON_PURPOSE)
    assert [catalog_entry(step).url in removed for step in (10, 20, 30)] == [False, True, False]


@pytest.mark.parametrize("report", [RECENT_NAN, RECOVERED_NAN])
def test_nan_without_a_rollback_gets_one_event(report: RankReport) -> None:
    seen = observe_ranks(rank(0), report)
    assert event_reasons(decide_group(decide_group(TRAINS, seen, NOW).group, seen, NOW)) == ["NonFinite"]


@pytest.mark.parametrize(
    ("state", "earlier", "abandons"),
    [
        pytest.param(Saving(NOW, ON_REQUEST), (committed(20),), True, id="the previous checkpoint had no NaN"),
        pytest.param(
            Saving(NOW, ON_REQUEST), (committed(10), replace(committed(20), ruined=True)), False, id="the previous checkpoint had NaN too"
        ),
        pytest.param(Training(NOW), (committed(20),), False, id="the ranks still train and will report"),
    ],
)
def test_without_rank_reports_only_a_final_checkpoint_with_new_nan_is_abandoned(state: State, earlier: Any, abandons: bool) -> None:
    after = handle_divergence(change_group(TRAINS.enter(state), ranks=(), checkpoints=(*earlier, NAN_CHECKPOINT)), idle(), NOW)
    assert (isinstance(after, Group) and after.checkpoint_step == 20) == abandons
