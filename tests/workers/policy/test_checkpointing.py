"""Each checkpoint rule: observed pins, tasks and results -> actions and events."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from tests.workers.make import (
    GENERATION,
    LEFT_40,
    NOW,
    TRAINS,
    change_group,
    committed,
    ended,
    found,
    group,
    held,
    look,
    outcome_of,
    rank,
    ranks_seen,
    spec,
    status,
    unfit,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import CheckpointRecord, Outcome
from workers.policy.checkpoint_schedule import RETRY_MAX_S, RETRY_S, checkpoint_backoff_s, choose_checkpoint_step
from workers.policy.checkpointing import RECENT_RECORDS, apply_task_results
from workers.policy.endings import SUCCESS
from workers.policy.machine import decide_group
from workers.policy.model.actions import (
    CheckpointSaved,
    CheckpointsPruned,
    CheckpointState,
    CheckpointVerified,
    PruneCheckpoints,
    RequestCheckpoint,
    SaveCheckpoint,
    TaskFailed,
    TaskResult,
    UnpinSnapshots,
    VerifyCheckpoint,
)
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Ended, Saving, Stopping, Training

AT_40 = committed(40)
SAVE = SaveCheckpoint(GENERATION, 40)
READ, DRILL = VerifyCheckpoint(AT_40.url), VerifyCheckpoint(AT_40.url, drilled=True)
UNPIN = UnpinSnapshots((40,))
KEPT = CheckpointState(read_back=AT_40.url)


def pins(*steps: int | None, **changes: Any) -> GroupObservation:
    """Both ranks train; the step that each has pinned."""
    return look(*(status(n, rank(n), pinned={} if s is None else {n: s}) for n, s in enumerate(steps)), **changes)


def trains(*records: CheckpointRecord, state: CheckpointState = KEPT, **changes: Any) -> Group:
    return change_group(TRAINS, checkpoints=records, checkpointing=state, **changes)


@pytest.mark.parametrize(
    ("before", "seen", "actions"),
    [
        pytest.param(trains(), pins(None, None), (), id="no pin"),
        pytest.param(trains(), pins(40, None), (), id="one has not pinned yet"),
        pytest.param(trains(), pins(40, 40), (SAVE,), id="all have"),
        pytest.param(trains(spec=spec(1)), look(status(0, rank(0), pinned={0: 40})), (SAVE,), id="a single node has no peer to copy to"),
        pytest.param(trains(), pins(40, 40, tasks=frozenset({SAVE})), (), id="one in flight"),
        pytest.param(trains(), pins(40, 40, tasks=frozenset({DRILL})), (SAVE,), id="the check of a drill holds up nothing"),
        pytest.param(trains(), pins(40, 40, storage_hangs=True), (UNPIN,), id="storage hangs"),
        pytest.param(trains(state=CheckpointState(retry_at=NOW + 1)), pins(40, 40), (UNPIN,), id="storage failed a moment ago"),
        pytest.param(trains(state=CheckpointState(retry_at=NOW)), pins(40, 40), (SAVE,), id="it is tried again"),
        pytest.param(trains(state=CheckpointState(failed=(GENERATION, 40))), pins(40, 40), (UNPIN,), id="but never the same step"),
        pytest.param(trains(AT_40, state=CheckpointState()), pins(40, 40), (UNPIN, READ), id="then it is read back"),
        pytest.param(trains(AT_40), pins(40, 40), (UNPIN,), id="the status is older than the unpin"),
        pytest.param(trains(replace(AT_40, generation=2)), pins(40, 40), (UNPIN,), id="an earlier generation saved it"),
        pytest.param(trains(AT_40), pins(None, None), (), id="done"),
        pytest.param(trains(), pins(40, 42), (UNPIN,), id="a pin is left over"),
        pytest.param(group(Training(NOW - 10)), ranks_seen(rank(0, step=None), rank(1)), (), id="no step yet"),
    ],
)
def test_next_actions_while_ranks_train(before: Group, seen: GroupObservation, actions: Any) -> None:
    decision = decide_group(before, seen, NOW)
    assert (decision.actions, type(decision.group.state)) == (actions, Training)


def test_if_only_some_ranks_drop_a_pinned_snapshot_all_are_asked_for_a_later_step_once() -> None:
    """Rank 1 has dropped step 40, and pinned the next one instead."""
    now = trains()
    for step, pinned, actions in [
        (41, (40, 41), (UNPIN,)),
        (42, (None, 41), ()),
        (43, (None, 41), (UnpinSnapshots((41,)),)),
        (43, (None, None), (RequestCheckpoint(45),)),
        (44, (None, None), ()),
        (47, (45, None), (UnpinSnapshots((45,)),)),
        (48, (None, None), ()),
    ]:
        seen = look(*(status(n, rank(n, step=step), pinned={} if pin is None else {n: pin}) for n, pin in enumerate(pinned)))
        decision = decide_group(now, seen, NOW)
        assert decision.actions == actions, step
        now = decision.group
    assert [event.message.partition(":")[0] for event in now.event_log.events] == ["step 40 was not saved", "step 45 was not saved"]


@pytest.mark.parametrize(("every_steps", "actions"), [(40, (RequestCheckpoint(42),)), (2, ())])
def test_a_missed_checkpoint_is_not_requested_if_a_regular_one_comes_as_soon(every_steps: int, actions: Any) -> None:
    before = trains(spec=spec(every_steps=every_steps), state=CheckpointState(missed=True))
    assert decide_group(before, pins(None, None), NOW).actions == actions


def test_by_time_the_ranks_are_asked_once() -> None:
    before = trains(spec=spec(every_seconds=5.0), state=CheckpointState())
    first = decide_group(before, pins(None, None), NOW)
    assert first.actions == (RequestCheckpoint(42),)
    assert decide_group(first.group, pins(None, None), NOW + 1).actions == ()
    assert decide_group(replace(before, checkpointing=CheckpointState(retry_at=NOW + 1)), pins(None, None), NOW).actions == ()


def test_steps_that_are_done_again_are_saved_too() -> None:
    """A job that loses nodes more often than it can redo the steps in between would never advance."""
    given = spec(nodes=1, every_seconds=5.0)
    before = group(Training(NOW - 10), given=given, best_step=90)
    now = 1_000.0
    again = (rank(0, step=30, step_seconds=0.1, first_step_at=now - 6, new_step_at=None),)
    assert before.started_at is None
    assert choose_checkpoint_step(before, again, (-1, 0), now) == 40
    assert choose_checkpoint_step(before, again, (GENERATION, 40), now) is None
    assert choose_checkpoint_step(before, again, (-1, 0), now - 2) is None


LISTED = tuple(found(step) for step in (40, 30, 20, 10))
EIGHT = (*LISTED, *map(found, (9, 8, 7, 6)))
OLD = PruneCheckpoints(tuple(found(step).url for step in range(6, 11)))


@pytest.mark.parametrize(
    ("result", "actions", "expected"),
    [
        pytest.param(CheckpointSaved(AT_40), (), [], id="committed"),
        pytest.param(
            CheckpointSaved(replace(AT_40, generation=2), late=True),
            (PruneCheckpoints((AT_40.url,)),),
            [],
            id="late, its generation has failed",
        ),
        pytest.param(CheckpointSaved(AT_40, late=True), (), [], id="late, it still trains"),
        pytest.param(TaskFailed(SAVE, "full"), (), ["CheckpointFailed: step 40: full"], id="failed"),
        pytest.param(CheckpointVerified(READ, None, 0.1, EIGHT), (OLD,), [], id="it holds: an older one may go"),
        pytest.param(CheckpointVerified(READ, None, 0.1, LISTED[:3]), (), [], id="as many as are kept"),
        pytest.param(
            CheckpointVerified(READ, "flipped", 0.1),
            (),
            [f"StateUnusable: {AT_40.url} is damaged: flipped (found in 0.100 s)"],
            id="it does not hold: none goes",
        ),
        pytest.param(
            TaskFailed(READ, "away"), (), ["CheckpointFailed: old checkpoints were not removed: away"], id="storage does not answer"
        ),
        pytest.param(
            CheckpointVerified(DRILL, "flipped", 0.1),
            (),
            [f"StateUnusable: {AT_40.url} is damaged, caused by a drill: flipped (found in 0.100 s)"],
            id="a drill is found",
        ),
        pytest.param(
            CheckpointVerified(DRILL, None, 0.1),
            (),
            [f"StateUnusable: a drill damaged {AT_40.url}, but reading it back found no error"],
            id="it is not",
        ),
        pytest.param(
            TaskFailed(DRILL, "away"),
            (),
            [f"StateUnusable: a drill damaged {AT_40.url}, but reading it back failed: away"],
            id="a drill is not checked",
        ),
        pytest.param(
            CheckpointsPruned((found(10).url,), ("x is in use",)),
            (),
            ["CheckpointFailed: x is in use. KeepStep tries again after each checkpoint"],
            id="one cannot be removed",
        ),
    ],
)
def test_the_result_of_a_task_gives_events_and_further_tasks(result: TaskResult, actions: Any, expected: list[str]) -> None:
    decision = decide_group(trains(), pins(None, None, task_results=(result,)), NOW)
    assert tuple(a for a in decision.actions if a != READ) == actions
    assert [f"{e.reason}: {e.message}" for e in decision.group.event_log.events] == expected


def test_storage_that_fails_is_left_alone_for_longer_each_time() -> None:
    """An event each time would push all others out of the list."""
    before, pauses = trains(), []
    for _ in range(3):
        before = decide_group(before, pins(None, None, task_results=(TaskFailed(SAVE, "full"),)), NOW).group
        pauses.append(before.checkpointing.retry_at - NOW)
    assert pauses == [RETRY_S, 2 * RETRY_S, 4 * RETRY_S]
    after = decide_group(before, pins(None, None, task_results=(CheckpointSaved(AT_40),)), NOW).group
    assert (after.checkpointing.failures, after.checkpointing.retry_at) == (0, 0.0)
    ended_first = decide_group(trains(), pins(None, None, task_results=(TaskFailed(SAVE, "given up", unwanted=True),)), NOW).group
    assert ended_first.checkpointing.retry_at == 0.0
    assert checkpoint_backoff_s(2000) == RETRY_MAX_S


@pytest.mark.parametrize(
    ("listed", "facts", "gone"),
    [
        pytest.param(LISTED, {}, (10,), id="three are kept"),
        pytest.param((*LISTED, found(5)), {}, (5, 10), id="the oldest first"),
        pytest.param(
            (*LISTED, found(5)), {"has_progressed": False, "restore": RestoreOrder(Source.STORAGE, 5, found(5).url)}, (10,), id="in use"
        ),
        pytest.param((found(40), found(30, "torn"), *LISTED[2:]), {}, (30,), id="a damaged one"),
        pytest.param((found(40), replace(found(30), manifest=False, problem=unfit("torn")), found(20)), {}, (30,), id="a torn write"),
        pytest.param((replace(found(50), manifest=False), *LISTED[:3]), {}, (), id="a newer write may still go on"),
        pytest.param((*(replace(c, finite=False) for c in LISTED[:3]), found(10)), {}, (20,), id="a rollback would need the finite one"),
    ],
)
def test_pruning_after_the_newest_checkpoint_is_verified(listed: Any, facts: dict[str, Any], gone: tuple[int, ...]) -> None:
    before = trains(AT_40, **facts)
    actions = decide_group(before, pins(None, None, task_results=(CheckpointVerified(READ, None, 0.1, listed),)), NOW).actions
    assert [a.urls for a in actions if isinstance(a, PruneCheckpoints)] == ([tuple(found(step).url for step in gone)] if gone else [])


LAST = replace(SAVE, last=True)


@pytest.mark.parametrize(
    ("facts", "seen", "actions", "expected"),
    [
        pytest.param({}, {"tasks": frozenset({SAVE})}, (), "", id="one that ranks left behind is written"),
        pytest.param({}, {}, (LAST,), "", id="the newest state"),
        pytest.param({}, {"task_results": (CheckpointSaved(AT_40),)}, (READ,), "", id="it is read back"),
        pytest.param({"checkpoints": (AT_40,)}, {"tasks": frozenset({READ})}, (), "", id="that takes a while"),
        pytest.param(
            {"checkpoints": (AT_40,)}, {"task_results": (CheckpointVerified(READ, None, 0.1),)}, None, "all 2 ranks exited", id="it holds"
        ),
        pytest.param(
            {"checkpoints": (AT_40,)}, {"task_results": (CheckpointVerified(READ, None, 0.1, EIGHT),)}, (OLD,), "", id="older ones go first"
        ),
        pytest.param(
            {"checkpoints": (AT_40,)}, {"task_results": (CheckpointVerified(READ, "torn", 0.1),)}, None, "is damaged", id="it does not"
        ),
        pytest.param({}, {"task_results": (TaskFailed(SAVE, "full"),)}, (LAST,), "", id="a write before failed: it has its own try"),
        pytest.param({}, {"task_results": (TaskFailed(LAST, "full"),)}, None, "could not be written: step 40: full", id="one try"),
        pytest.param({}, {"task_results": (TaskFailed(LAST, "died", agent_died=True),)}, (LAST,), "", id="another try with the next agent"),
        pytest.param({}, {"task_results": (TaskFailed(LAST, "died", agent_died=True),) * 3}, None, "step 40: died", id="agents keep dying"),
    ],
)
def test_a_finished_job_saves_and_verifies_its_last_state(facts: dict[str, Any], seen: dict[str, Any], actions: Any, expected: str) -> None:
    decision = decide_group(group(Saving(NOW - 10, SUCCESS), **facts), look(*LEFT_40, **seen), NOW)
    assert decision.actions == (actions or ())
    assert (type(decision.group.state), outcome_of(decision.group)) == (Ended if actions is None else Saving, Outcome.SUCCEEDED)
    assert expected in decision.group.ending.message


def test_after_a_damaged_snapshot_the_step_before_is_saved_and_the_job_says_so() -> None:
    left = [status(n, own_snapshots=(held(n, 39), held(n, 40))) for n in range(2)]
    damaged, at_39 = TaskFailed(LAST, "flipped", unusable=True), committed(39)
    first = decide_group(group(Saving(NOW - 10, SUCCESS)), look(*left, task_results=(damaged,)), NOW)
    assert first.actions == (replace(LAST, step=39),)
    assert first.group.event_log.events[-1].message == "step 40: flipped. KeepStep saves an older step instead, if all ranks have one"
    end = decide_group(
        first.group, look(*left, task_results=(CheckpointSaved(at_39), CheckpointVerified(VerifyCheckpoint(at_39.url), None, 0.1))), NOW
    ).group
    assert (end.ending.outcome, end.ending.unsaved) == (
        Outcome.SUCCEEDED,
        "a snapshot of step 40 was damaged, so the newest checkpoint has step 39",
    )
    without_older = decide_group(group(Saving(NOW - 10, SUCCESS)), look(*LEFT_40, task_results=(damaged,)), NOW).group
    assert without_older.ending.unsaved == "a snapshot of step 40 was damaged"


def test_a_generation_that_has_failed_starts_no_checkpoint() -> None:
    decision = decide_group(trains(), look(status(0, rank(0), pinned={0: 40}), status(1, ended(1, -9), pinned={1: 40})), NOW)
    assert type(decision.group.state) is Stopping
    assert not any(isinstance(a, SaveCheckpoint) for a in decision.actions)


def test_a_long_job_forgets_only_checkpoints_that_are_removed() -> None:
    after = trains(committed(1)).with_check_result(NOW, committed(1).url, "a bit has flipped")
    for step in range(3, 300):
        results = CheckpointSaved(committed(step)), CheckpointsPruned((committed(step - 1).url,), ())
        after, _ = apply_task_results(after.with_check_result(NOW, committed(step).url, None), pins(task_results=results), NOW)
    assert [c.step for c in after.inventory.checkpoints] == [1, *range(300 - RECENT_RECORDS, 300)]
    assert [check.url for check in after.inventory.checks] == [c.url for c in after.inventory.checkpoints]


@pytest.mark.parametrize(("failures", "events"), [(0, 1), (1, 0)])
def test_a_missed_pin_does_not_hide_a_failed_write(failures: int, events: int) -> None:
    after = decide_group(trains(state=replace(KEPT, failures=failures)), pins(30, 40), NOW).group
    assert (len(after.event_log.events), after.checkpointing.missed) == (events, True)
