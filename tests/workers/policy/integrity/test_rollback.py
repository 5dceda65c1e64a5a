"""A rollback takes the newest good checkpoint, and nothing brings the abandoned states back."""

from dataclasses import replace

import pytest

from keepstep.protocol.report import Source
from tests.workers.make import (
    NEXT,
    NOW,
    TRAINS,
    catalog_entry,
    change_group,
    chosen_state,
    committed,
    group,
    idle,
    observe_ranks,
    observe_snapshots,
    rank,
    spec,
)
from workers.contract.agent_messages import CatalogEntry
from workers.contract.messages import FailureClass, Origin
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.integrity.rollback import has_tried_rollback, roll_back
from workers.policy.machine import decide_group
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring, Stopping, Training

VERDICT = FailureVerdict(FailureClass.USER, FailureCause.NON_FINITE, 1, "NaN", "non_finite", NOW)
WITH_CHECKPOINTS = change_group(TRAINS, checkpoints=(committed(20), committed(40)), ranks=(rank(0), rank(1)))
# The last good step is 37, and NaN came at step 38.
STOPPING_FOR_ROLLBACK = roll_back(WITH_CHECKPOINTS, NOW, VERDICT, 37, 38).group.enter(Stopping(NOW))


def repeating_after_rollback() -> Group:
    staging = decide_group(STOPPING_FOR_ROLLBACK, idle(catalog=(catalog_entry(40), catalog_entry(20))), NOW).group
    launched = decide_group(staging, idle(staged={catalog_entry(20).url: None}), NOW).group
    return decide_group(launched.enter(Training(NOW)), observe_ranks(*(rank(n, generation=NEXT, step=21) for n in (0, 1))), NOW).group


@pytest.mark.parametrize(
    "before", [STOPPING_FOR_ROLLBACK, group(Restoring(NOW - 10), given=spec(attempt=2), protection=STOPPING_FOR_ROLLBACK.protection)]
)
@pytest.mark.parametrize(
    ("catalog", "reason", "step"),
    [
        pytest.param(None, "ReadingCatalog", None, id="memory does not count"),
        pytest.param(
            (catalog_entry(40), catalog_entry(37), catalog_entry(10)), "ReadingCheckpoint", 37, id="the newest checkpoint before the NaN"
        ),
        pytest.param(
            (catalog_entry(40), replace(catalog_entry(30), ruined=True), catalog_entry(20)),
            "ReadingCheckpoint",
            20,
            id="a checkpoint with NaN is skipped",
        ),
        pytest.param((catalog_entry(40), replace(catalog_entry(30), ruined=True)), "ReadingCheckpoint", 30, id="NaN on purpose in all"),
        pytest.param(
            (catalog_entry(40), catalog_entry(30, "flipped"), catalog_entry(20)),
            "ReadingCheckpoint",
            20,
            id="a damaged checkpoint is skipped",
        ),
        pytest.param((catalog_entry(40),), "Launching", 0, id="without a good checkpoint it starts over"),
    ],
)
def test_a_rollback_goes_to_the_newest_good_checkpoint(
    before: Group, catalog: tuple[CatalogEntry, ...] | None, reason: str, step: int | None
) -> None:
    decision = decide_group(before, observe_snapshots((40,), (40,), catalog=catalog), NOW)
    assert (decision.reason, chosen_state(decision.group) and chosen_state(decision.group).step) == (reason, step)
    assert any("goes back to its start" in event.message for event in decision.group.event_log.events) == (step == 0)


def test_a_rollback_never_abandons_the_origin() -> None:
    stopped = roll_back(replace(TRAINS, spec=spec(origin=Origin("job-y", catalog_entry(30).url, 30))), NOW, VERDICT, 29, 31).group.enter(
        Stopping(NOW)
    )
    assert chosen_state(decide_group(stopped, idle(catalog=(catalog_entry(30),)), NOW).group).step == 30


def test_storage_that_stays_away_does_not_bring_the_snapshots_back() -> None:
    assert decide_group(STOPPING_FOR_ROLLBACK.enter(Restoring(NOW - 3600)), observe_snapshots((40,), (40,)), NOW).group.restore is None


def test_repeated_steps_are_progress_at_no_cost() -> None:
    after = repeating_after_rollback()
    assert (
        after.is_rolling_back,
        after.generation.has_progressed,
        after.progress.best_step,
        after.checkpoint_step,
        after.history.failures,
    ) == (
        False,
        True,
        21,
        20,
        (),
    )
    assert [(each.resumed_step, each.lost_steps, each.verification) for each in after.history.incidents] == [(20, 20, "unverified")]


@pytest.mark.parametrize(("newest", "step"), [(catalog_entry(40), 20), (replace(catalog_entry(40), attempt=1, generation=NEXT), 40)])
def test_a_later_restart_takes_only_repeated_steps(newest: CatalogEntry, step: int) -> None:
    after = decide_group(
        repeating_after_rollback().enter(Restoring(NOW)), observe_snapshots((41,), (41,), catalog=(newest, catalog_entry(20))), NOW
    ).group
    assert (chosen_state(after).source, chosen_state(after).step) == (Source.STORAGE, step)


def test_the_mark_in_storage_is_enough_for_a_later_attempt() -> None:
    seen = idle(catalog=(replace(catalog_entry(40), abandoned=True), catalog_entry(20)))
    assert chosen_state(decide_group(group(Restoring(NOW - 10)), seen, NOW).group).step == 20


@pytest.mark.parametrize(("step", "is_tried"), [(21, True), (38, True), (138, True), (139, False)])
def test_each_cause_gets_one_try_near_a_step(step: int, is_tried: bool) -> None:
    assert has_tried_rollback(repeating_after_rollback(), FailureCause.NON_FINITE, step) == is_tried
    assert not has_tried_rollback(repeating_after_rollback(), FailureCause.HARDWARE, step)
