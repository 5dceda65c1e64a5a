"""Each checkpoint rule: observed pins, tasks and results -> actions and events."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import ProtectionLevel, ProtectionReport, Source
from tests.workers.make import (
    BOTH_STOPPED_AT_40,
    GENERATION,
    NOW,
    TRAINS,
    catalog_entry,
    change_group,
    checkpoint_problem,
    committed,
    ended,
    group,
    observe,
    observe_ranks,
    outcome_of,
    rank,
    spec,
    status,
    stored_snapshot,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import CheckpointRecord, Outcome
from workers.policy.checkpoint_schedule import RETRY_MAX_S, RETRY_S, checkpoint_backoff_s, choose_checkpoint_step
from workers.policy.checkpointing import RECENT_RECORDS, apply_task_results, want_checkpoint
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
READ_BACK_DONE = CheckpointState(read_back=AT_40.url)


def pins(*steps: int | None, **changes: Any) -> GroupObservation:
    """Both ranks train; the step that each has pinned."""
    return observe(*(status(n, rank(n), pinned={} if s is None else {n: s}) for n, s in enumerate(steps)), **changes)


def trains(*records: CheckpointRecord, state: CheckpointState = READ_BACK_DONE, **changes: Any) -> Group:
    return change_group(TRAINS, checkpoints=records, checkpointing=state, **changes)


@pytest.mark.parametrize(
    ("before", "seen", "actions"),
    [
        pytest.param(trains(), pins(None, None), (), id="no pin"),
        pytest.param(trains(), pins(40, None), (), id="one rank has not pinned yet"),
        pytest.param(trains(), pins(40, 40), (SAVE,), id="all ranks have pinned"),
        pytest.param(trains(spec=spec(1)), observe(status(0, rank(0), pinned={0: 40})), (SAVE,), id="a single node has no peer to copy to"),
        pytest.param(trains(), pins(40, 40, tasks=frozenset({SAVE})), (), id="a save is already running"),
        pytest.param(trains(), pins(40, 40, tasks=frozenset({DRILL})), (SAVE,), id="the check of a drill holds up nothing"),
        pytest.param(trains(), pins(40, 40, storage_hangs=True), (UNPIN,), id="storage hangs"),
        pytest.param(trains(state=CheckpointState(retry_at=NOW + 1)), pins(40, 40), (UNPIN,), id="storage failed a moment ago"),
        pytest.param(trains(state=CheckpointState(retry_at=NOW)), pins(40, 40), (SAVE,), id="a save is retried after the backoff"),
        pytest.param(trains(state=CheckpointState(failed=(GENERATION, 40))), pins(40, 40), (UNPIN,), id="a failed step is never retried"),
        pytest.param(trains(AT_40, state=CheckpointState()), pins(40, 40), (UNPIN, READ), id="a new checkpoint is read back"),
        pytest.param(trains(AT_40), pins(40, 40), (UNPIN,), id="the status is older than the unpin"),
        pytest.param(trains(replace(AT_40, generation=2)), pins(40, 40), (UNPIN,), id="an earlier generation saved the step"),
        pytest.param(trains(AT_40), pins(None, None), (), id="saved and unpinned"),
        pytest.param(trains(), pins(40, 42), (UNPIN,), id="a pin is left over"),
        pytest.param(group(Training(NOW - 10)), observe_ranks(rank(0, step=None), rank(1)), (), id="no step yet"),
    ],
)
def test_a_step_is_saved_once_all_ranks_have_pinned_it_and_storage_is_ready(before: Group, seen: GroupObservation, actions: Any) -> None:
    decision = decide_group(before, seen, NOW)
    assert (decision.actions, type(decision.group.state)) == (actions, Training)


def requested_steps(before: Group, step: int) -> list[int]:
    actions = decide_group(before, observe_ranks(rank(0, step=step), rank(1, step=step)), NOW).actions
    return [action.step for action in actions if isinstance(action, RequestCheckpoint)]


def test_a_checkpoint_that_a_user_wants_is_requested_until_it_is_stored() -> None:
    wanted = replace(READ_BACK_DONE, wanted_step=50)

    assert requested_steps(trains(AT_40, state=wanted), step=50) == [52]
    assert requested_steps(trains(committed(52), state=replace(wanted, read_back=committed(52).url)), step=53) == []


def test_after_a_restart_a_wanted_checkpoint_waits_for_its_step() -> None:
    assert requested_steps(trains(AT_40, state=replace(READ_BACK_DONE, wanted_step=50)), step=45) == []


def test_a_user_wants_the_newest_step() -> None:
    assert want_checkpoint(trains(ranks=(rank(0, step=49), rank(1, step=50)))).checkpointing.wanted_step == 50


def test_a_job_without_snapshots_refuses_a_checkpoint_with_its_reason() -> None:
    report = ProtectionReport(ProtectionLevel.NONE, "the script never calls run.restore")
    unprotected = replace(TRAINS, protection=replace(TRAINS.protection, report=report))

    with pytest.raises(ValueError, match="the script never calls"):
        want_checkpoint(unprotected)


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
        seen = observe(*(status(n, rank(n, step=step), pinned={} if pin is None else {n: pin}) for n, pin in enumerate(pinned)))
        decision = decide_group(now, seen, NOW)
        assert decision.actions == actions, step
        now = decision.group
    assert [event.message.partition(":")[0] for event in now.event_log.events] == ["step 40 was not saved", "step 45 was not saved"]


@pytest.mark.parametrize(("every_steps", "actions"), [(40, (RequestCheckpoint(42),)), (2, ())])
def test_a_missed_checkpoint_is_not_requested_if_a_regular_one_comes_as_soon(every_steps: int, actions: Any) -> None:
    before = trains(spec=spec(every_steps=every_steps), state=CheckpointState(missed=True))
    assert decide_group(before, pins(None, None), NOW).actions == actions


def test_a_checkpoint_that_is_due_by_time_is_requested_once() -> None:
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


LISTED = tuple(catalog_entry(step) for step in (40, 30, 20, 10))
EIGHT_LISTED = (*LISTED, *map(catalog_entry, (9, 8, 7, 6)))
PRUNE_OLD = PruneCheckpoints(tuple(catalog_entry(step).url for step in range(6, 11)))


@pytest.mark.parametrize(
    ("result", "actions", "expected"),
    [
        pytest.param(CheckpointSaved(AT_40), (), [], id="a save is committed"),
        pytest.param(
            CheckpointSaved(replace(AT_40, generation=2), late=True),
            (PruneCheckpoints((AT_40.url,)),),
            [],
            id="a late save of a failed generation",
        ),
        pytest.param(CheckpointSaved(AT_40, late=True), (), [], id="a late save of the running generation"),
        pytest.param(TaskFailed(SAVE, "full"), (), ["CheckpointFailed: step 40: full"], id="a save fails"),
        pytest.param(CheckpointVerified(READ, None, 0.1, EIGHT_LISTED), (PRUNE_OLD,), [], id="a valid read-back prunes old checkpoints"),
        pytest.param(CheckpointVerified(READ, None, 0.1, LISTED[:3]), (), [], id="a valid read-back with nothing to prune"),
        pytest.param(
            CheckpointVerified(READ, "flipped", 0.1),
            (),
            [f"StateUnusable: {AT_40.url} is damaged: flipped (found in 0.100 s)"],
            id="a damaged read-back prunes nothing",
        ),
        pytest.param(
            TaskFailed(READ, "away"), (), ["CheckpointFailed: old checkpoints were not removed: away"], id="storage does not answer"
        ),
        pytest.param(
            CheckpointVerified(DRILL, "flipped", 0.1),
            (),
            [f"StateUnusable: {AT_40.url} is damaged, caused by a drill: flipped (found in 0.100 s)"],
            id="a drill's damage is found",
        ),
        pytest.param(
            CheckpointVerified(DRILL, None, 0.1),
            (),
            [f"StateUnusable: a drill damaged {AT_40.url}, but reading it back found no error"],
            id="a drill's damage is missed",
        ),
        pytest.param(
            TaskFailed(DRILL, "away"),
            (),
            [f"StateUnusable: a drill damaged {AT_40.url}, but reading it back failed: away"],
            id="a drill is not checked",
        ),
        pytest.param(
            CheckpointsPruned((catalog_entry(10).url,), ("x is in use",)),
            (),
            ["CheckpointFailed: x is in use. KeepStep tries again after each checkpoint"],
            id="a checkpoint cannot be removed",
        ),
    ],
)
def test_the_result_of_a_task_gives_events_and_further_tasks(result: TaskResult, actions: Any, expected: list[str]) -> None:
    decision = decide_group(trains(), pins(None, None, task_results=(result,)), NOW)
    assert tuple(a for a in decision.actions if a != READ) == actions
    assert [f"{e.reason}: {e.message}" for e in decision.group.event_log.events] == expected


def after_result(before: Group, result: TaskResult) -> Group:
    return decide_group(before, pins(None, None, task_results=(result,)), NOW).group


def after_failed_saves(count: int) -> Group:
    after = trains()
    for _ in range(count):
        after = after_result(after, TaskFailed(SAVE, "full"))
    return after


@pytest.mark.parametrize(("failures", "backoff_s"), [(1, RETRY_S), (2, 2 * RETRY_S), (3, 4 * RETRY_S)])
def test_the_backoff_doubles_with_each_failed_save(failures: int, backoff_s: float) -> None:
    assert after_failed_saves(failures).checkpointing.retry_at - NOW == backoff_s


def test_a_saved_checkpoint_resets_the_backoff() -> None:
    after = after_result(after_failed_saves(3), CheckpointSaved(AT_40))
    assert after.checkpointing.failures == 0
    assert after.checkpointing.retry_at == 0.0


def test_a_save_that_ends_with_its_generation_causes_no_backoff() -> None:
    after = after_result(trains(), TaskFailed(SAVE, "given up", unwanted=True))
    assert after.checkpointing.retry_at == 0.0


def test_the_backoff_has_an_upper_limit() -> None:
    assert checkpoint_backoff_s(failures=2000) == RETRY_MAX_S


@pytest.mark.parametrize(
    ("listed", "facts", "gone"),
    [
        pytest.param(LISTED, {}, (10,), id="three are kept"),
        pytest.param((*LISTED, catalog_entry(5)), {}, (5, 10), id="the oldest first"),
        pytest.param(
            (*LISTED, catalog_entry(5)),
            {"has_progressed": False, "restore": RestoreOrder(Source.STORAGE, 5, catalog_entry(5).url)},
            (10,),
            id="the restored checkpoint stays",
        ),
        pytest.param((catalog_entry(40), catalog_entry(30, "torn"), *LISTED[2:]), {}, (30,), id="a damaged checkpoint goes"),
        pytest.param(
            (catalog_entry(40), replace(catalog_entry(30), manifest=False, problem=checkpoint_problem("torn")), catalog_entry(20)),
            {},
            (30,),
            id="a torn write goes",
        ),
        pytest.param((replace(catalog_entry(50), manifest=False), *LISTED[:3]), {}, (), id="a newer write may still go on"),
        pytest.param(
            (*(replace(c, finite=False) for c in LISTED[:3]), catalog_entry(10)), {}, (20,), id="a rollback would need the finite one"
        ),
    ],
)
def test_a_verified_checkpoint_prunes_those_that_are_no_longer_needed(listed: Any, facts: dict[str, Any], gone: tuple[int, ...]) -> None:
    before = trains(AT_40, **facts)
    actions = decide_group(before, pins(None, None, task_results=(CheckpointVerified(READ, None, 0.1, listed),)), NOW).actions
    assert [a.urls for a in actions if isinstance(a, PruneCheckpoints)] == (
        [tuple(catalog_entry(step).url for step in gone)] if gone else []
    )


LAST_SAVE = replace(SAVE, last=True)


@pytest.mark.parametrize(
    ("facts", "seen", "actions", "expected"),
    [
        pytest.param({}, {"tasks": frozenset({SAVE})}, (), "", id="an earlier save is still running"),
        pytest.param({}, {}, (LAST_SAVE,), "", id="the newest state is saved"),
        pytest.param({}, {"task_results": (CheckpointSaved(AT_40),)}, (READ,), "", id="the last checkpoint is read back"),
        pytest.param({"checkpoints": (AT_40,)}, {"tasks": frozenset({READ})}, (), "", id="the read-back is still running"),
        pytest.param(
            {"checkpoints": (AT_40,)},
            {"task_results": (CheckpointVerified(READ, None, 0.1),)},
            None,
            "all 2 ranks exited",
            id="the last checkpoint is valid",
        ),
        pytest.param(
            {"checkpoints": (AT_40,)},
            {"task_results": (CheckpointVerified(READ, None, 0.1, EIGHT_LISTED),)},
            (PRUNE_OLD,),
            "",
            id="old checkpoints are pruned before the end",
        ),
        pytest.param(
            {"checkpoints": (AT_40,)},
            {"task_results": (CheckpointVerified(READ, "torn", 0.1),)},
            None,
            "is damaged",
            id="the last checkpoint is damaged",
        ),
        pytest.param({}, {"task_results": (TaskFailed(SAVE, "full"),)}, (LAST_SAVE,), "", id="the last save follows a failed earlier one"),
        pytest.param(
            {},
            {"task_results": (TaskFailed(LAST_SAVE, "replaced", fenced=True),)},
            None,
            "could not be written: step 40: replaced",
            id="a fenced last save is not retried",
        ),
        pytest.param(
            {},
            {"task_results": (TaskFailed(LAST_SAVE, "died", agent_died=True),)},
            (LAST_SAVE,),
            "",
            id="the last save is retried if its agent died",
        ),
        pytest.param(
            {}, {"task_results": (TaskFailed(LAST_SAVE, "died", agent_died=True),) * 3}, None, "step 40: died", id="agents keep dying"
        ),
    ],
)
def test_a_finished_job_saves_and_verifies_its_last_state(facts: dict[str, Any], seen: dict[str, Any], actions: Any, expected: str) -> None:
    decision = decide_group(group(Saving(NOW - 10, SUCCESS), **facts), observe(*BOTH_STOPPED_AT_40, **seen), NOW)
    assert decision.actions == (actions or ())
    assert (type(decision.group.state), outcome_of(decision.group)) == (Ended if actions is None else Saving, Outcome.SUCCEEDED)
    assert expected in decision.group.ending.message


def test_after_a_damaged_snapshot_the_step_before_is_saved_and_the_job_says_so() -> None:
    left = [status(n, own_snapshots=(stored_snapshot(n, 39), stored_snapshot(n, 40))) for n in range(2)]
    damaged, at_39 = TaskFailed(LAST_SAVE, "flipped", unusable=True), committed(39)
    first = decide_group(group(Saving(NOW - 10, SUCCESS)), observe(*left, task_results=(damaged,)), NOW)
    assert first.actions == (replace(LAST_SAVE, step=39),)
    assert first.group.event_log.events[-1].message == "step 40: flipped. KeepStep saves an older step instead, if all ranks have one"
    end = decide_group(
        first.group, observe(*left, task_results=(CheckpointSaved(at_39), CheckpointVerified(VerifyCheckpoint(at_39.url), None, 0.1))), NOW
    ).group
    assert (end.ending.outcome, end.ending.unsaved) == (
        Outcome.SUCCEEDED,
        "a snapshot of step 40 was damaged, so the newest checkpoint has step 39",
    )
    without_older = decide_group(group(Saving(NOW - 10, SUCCESS)), observe(*BOTH_STOPPED_AT_40, task_results=(damaged,)), NOW).group
    assert without_older.ending.unsaved == "a snapshot of step 40 was damaged"


def test_a_generation_that_has_failed_starts_no_checkpoint() -> None:
    decision = decide_group(trains(), observe(status(0, rank(0), pinned={0: 40}), status(1, ended(1, -9), pinned={1: 40})), NOW)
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
    after = decide_group(trains(state=replace(READ_BACK_DONE, failures=failures)), pins(30, 40), NOW).group
    assert (len(after.event_log.events), after.checkpointing.missed) == (events, True)
