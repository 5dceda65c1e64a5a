"""Storage that is away costs neither the job, nor its state, nor its budget."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.nodes.rules.suspects import gives_strike
from tests.workers.make import (
    END_REQUEST,
    GENERATION,
    KILLED,
    MEMORY_40,
    NEXT,
    NOW,
    RAISED,
    SAVE,
    STORAGE_30,
    TRAINS,
    change_group,
    committed,
    group,
    observe,
    observe_ranks,
    rank,
    reason_of,
    recovery,
    spec,
    state_actions_reason,
    status,
    stored_snapshot,
)
from workers.contract.agent_messages import SnapshotCopy, StorageStatus
from workers.contract.messages import FailureClass, Outcome, RankReport, Vacate
from workers.policy.checkpoint_schedule import STORAGE_PAUSE_S, storage_backoff_s
from workers.policy.checkpointing import LAST_RETRY_S, LAST_TRIES
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.endings import ON_REQUEST, SUCCESS
from workers.policy.machine import decide_group
from workers.policy.model.actions import CheckpointState, RequestCheckpoint, TaskFailed
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import (
    Ended,
    Ending,
    Gathering,
    Launching,
    Need,
    Restoring,
    Saving,
    State,
    Stopping,
    StorageWait,
)
from workers.policy.recovery.readiness import FREE_NODES_S, blame_storage

FINE, AWAY, FULL, PROBING = StorageStatus(), StorageStatus("I/O error"), StorageStatus(None, "full"), StorageStatus(is_probing=True)
DAY = 86_400.0
STEP_IN_MEMORY = 40
LONG_OUTAGE = StorageWait(NOW - FREE_NODES_S - 1, "I/O error")
SUSPEND, CANCEL = replace(END_REQUEST, save=True, will_resume=True), replace(END_REQUEST, save=True)
REFUSED = (TaskFailed(SAVE[0], "full", storage_away=True),)


def stopped(storage: StorageStatus = FINE, **changes: Any) -> GroupObservation:
    return observe(
        *(status(i, own_snapshots=(stored_snapshot(i, STEP_IN_MEMORY),), storage=storage, fenced_generation=NEXT) for i in (0, 1)),
        **changes,
    )


@pytest.mark.parametrize(
    ("failed", "storage", "causes", "charges"),
    [
        (RAISED, AWAY, ["storage_unavailable"], 0),
        (RAISED, FULL, ["storage_unavailable"], 0),
        (RAISED, PROBING, [], 0),
        (RAISED, FINE, ["exception"], 1),
        (KILLED, PROBING, ["signal"], 1),
        (KILLED, AWAY, ["signal"], 1),
    ],
)
def test_an_exception_costs_no_restart_budget_if_the_probe_blames_storage(
    failed: RankReport, storage: StorageStatus, causes: list[str], charges: int
) -> None:
    after = decide_group(TRAINS, observe(status(0, rank(0)), status(1, failed, storage=storage)), NOW).group
    assert ([incident.cause for incident in after.history.incidents], len(after.history.failures)) == (causes, charges)
    assert not any(map(gives_strike, after.history.incidents))


@pytest.mark.parametrize(("storage", "is_excused"), [(AWAY, True), (FULL, False), (FINE, False)])
def test_only_unreadable_storage_explains_a_hang(storage: StorageStatus, is_excused: bool) -> None:
    hang = FailureVerdict(FailureClass.INFRASTRUCTURE, FailureCause.HANG, 1, "hangs", "hang", NOW)
    assert (blame_storage(TRAINS, stopped(storage), NOW, hang) is not None) is is_excused


STOPPING, WAITING_LONG = Stopping(NOW - DAY), Gathering(NOW - DAY, Need.STORAGE, storage_wait=LONG_OUTAGE)
ALL_SAVED = {"checkpoints": (committed(STEP_IN_MEMORY),)}
STEPS_UNSAVED = {"checkpoints": (committed(STEP_IN_MEMORY - 10),)}


@pytest.mark.parametrize(
    ("state", "facts", "storage", "reason"),
    [
        pytest.param(STOPPING, {}, AWAY, "WaitingForStorage", id="outage found while stopping"),
        pytest.param(Restoring(NOW - 1), {}, AWAY, "WaitingForStorage", id="outage found while restoring"),
        pytest.param(
            Launching(NOW - DAY), {"generation": NEXT, "restore": MEMORY_40}, AWAY, "WaitingForStorage", id="outage found at the launch"
        ),
        pytest.param(Gathering(NOW - DAY, Need.LAUNCHERS), {}, AWAY, "WaitingForStorage", id="outage found by a new agent"),
        pytest.param(STOPPING, {}, FULL, "Launching", id="full storage that the script does not need"),
        pytest.param(
            replace(STOPPING, storage_wait=replace(LONG_OUTAGE, needs_writes=True)),
            {},
            FULL,
            "WaitingForStorage",
            id="full storage that made the script fail",
        ),
        pytest.param(WAITING_LONG, {}, FINE, "Launching", id="storage is back"),
        pytest.param(WAITING_LONG, STEPS_UNSAVED, AWAY, "WaitingForStorage", id="a long wait goes on while steps are unsaved"),
        pytest.param(WAITING_LONG, ALL_SAVED, AWAY, "StorageUnavailable", id="a long wait ends the attempt if all is saved"),
        pytest.param(STOPPING, ALL_SAVED, AWAY, "WaitingForStorage", id="a short wait goes on even if all is saved"),
    ],
)
def test_a_restart_waits_for_storage_until_it_is_back_or_the_nodes_can_be_freed(
    state: State, facts: dict[str, Any], storage: StorageStatus, reason: str
) -> None:
    decision = decide_group(group(state, recovery=recovery(), started_at=NOW - DAY, **facts), stopped(storage), NOW)
    assert (reason_of(decision), decision.group.history.failures) == (reason, ())
    assert describe_phase(decision.group)[1].startswith("waiting for storage: ") is (reason == "WaitingForStorage")


@pytest.mark.parametrize("has_copy", [True, False])
def test_a_node_that_alone_lacks_the_storage_is_left_if_the_others_can_save(has_copy: bool) -> None:
    copies = (SnapshotCopy(1, STEP_IN_MEMORY, False, 2),) if has_copy else ()
    seen = observe(
        status(0, own_snapshots=(stored_snapshot(0, STEP_IN_MEMORY),), copies=copies),
        status(1, own_snapshots=(stored_snapshot(1, STEP_IN_MEMORY),), storage=AWAY),
    )
    first = decide_group(group(WAITING_LONG, started_at=NOW - DAY), seen, NOW)
    assert [action.absent for action in decide_group(first.group, seen, NOW).actions] == ([{1}] if has_copy else [])


@pytest.mark.parametrize(
    ("ending", "facts", "cut_short"),
    [
        (SUCCESS, {}, Outcome.STOPPED),
        (ON_REQUEST, {"end_request": SUSPEND}, Outcome.STOPPED),
        (Ending(Outcome.LOST, Reason.NODE_LOST, ""), {}, Outcome.LOST),
        (Ending(Outcome.FAILED, Reason.USER_ERROR, ""), {}, Outcome.FAILED),
    ],
)
def test_the_final_checkpoint_is_tried_until_a_cancel(ending: Ending, facts: dict[str, Any], cut_short: Outcome) -> None:
    waits = decide_group(group(Saving(NOW - 10, ending), **facts), stopped(task_results=REFUSED), NOW)
    assert state_actions_reason(waits) == (Saving, (), "WritingFinalCheckpoint")
    again = decide_group(waits.group, stopped(), NOW + DAY)
    assert (again.actions, again.group.event_log.events) == (SAVE, ())
    last_try = decide_group(waits.group, stopped(end_request=CANCEL), NOW)
    assert last_try.actions == SAVE
    after = decide_group(last_try.group, stopped(end_request=CANCEL, task_results=REFUSED), NOW).group
    assert (type(after.state), after.ending.outcome, after.ending.unsaved) == (Ended, cut_short, f"step {STEP_IN_MEMORY}: full")


@pytest.mark.parametrize(("end", "state"), [(None, Saving), (SUSPEND, Saving), (CANCEL, Ended)])
def test_a_group_stays_for_files_that_an_object_store_lacks(end: Any, state: type[State]) -> None:
    seen = observe(status(0), status(1, retries_files=True, storage=FULL), end_request=end)
    assert type(decide_group(group(Saving(NOW - DAY, replace(SUCCESS, save=False))), seen, NOW).group.state) is state


def test_the_storage_backoff_grows_to_a_minute() -> None:
    assert [storage_backoff_s(waited_s) for waited_s in (0, 20, 100, DAY)] == [1, 5, 25, 60]


@pytest.mark.parametrize(
    ("every_steps", "facts", "asks"),
    [
        pytest.param(30, {}, True, id="step 30 is missing"),
        pytest.param(30, {"restore": STORAGE_30}, False, id="step 30 was restored from storage"),
        pytest.param(30, {"checkpoints": (committed(30),)}, False, id="step 30 is stored"),
        pytest.param(30, {"checkpointing": CheckpointState(asked=(GENERATION, 39))}, False, id="already requested since the restart"),
        pytest.param(21, {}, False, id="a periodic checkpoint comes as soon"),
        pytest.param(100, {}, False, id="no checkpoint was due"),
    ],
)
def test_an_interrupted_checkpoint_is_made_up_for(every_steps: int, facts: dict[str, Any], asks: bool) -> None:
    restarted = change_group(TRAINS, spec=spec(every_steps=every_steps), **{"restore": MEMORY_40} | facts)
    actions = decide_group(restarted, observe_ranks(rank(0), rank(1)), NOW).actions
    assert any(isinstance(action, RequestCheckpoint) for action in actions) is asks


def test_the_incident_of_a_kill_explains_its_long_recovery() -> None:
    killed = decide_group(TRAINS, observe(status(0, rank(0)), status(1, KILLED)), NOW).group
    (incident,) = decide_group(killed, stopped(AWAY), NOW).group.history.incidents
    assert "wait for the storage" in incident.message


UNEXPLAINED = (TaskFailed(SAVE[0], "a peer did not answer"),)
SHUTDOWN = Vacate("the node is shutting down", whole=True, urgent=True)


def saving_before_shutdown() -> Group:
    return group(Saving(NOW)).with_membership(vacate=SHUTDOWN)


@pytest.mark.parametrize(
    ("saving", "seen", "failure"),
    [
        pytest.param(group(Saving(NOW, SUCCESS)), {}, UNEXPLAINED, id="end"),
        pytest.param(group(Saving(NOW, ON_REQUEST)), {"end_request": SUSPEND}, UNEXPLAINED, id="suspend"),
        pytest.param(saving_before_shutdown(), {}, UNEXPLAINED, id="shutdown"),
        pytest.param(saving_before_shutdown(), {}, REFUSED, id="shutdown in an outage"),
    ],
)
def test_a_failed_final_save_is_repeated_after_a_pause(saving: Group, seen: dict[str, Any], failure: tuple[TaskFailed]) -> None:
    paused = decide_group(saving, stopped(task_results=failure, **seen), NOW)
    assert (type(paused.group.state), paused.actions) == (Saving, ())
    assert decide_group(paused.group, stopped(**seen), NOW + STORAGE_PAUSE_S).actions == SAVE


def test_a_final_save_is_given_up_if_its_error_lasts_and_is_not_from_storage() -> None:
    saving = group(Saving(NOW - LAST_RETRY_S, SUCCESS, failed_writes=LAST_TRIES))
    assert "a peer did not answer" in decide_group(saving, stopped(task_results=UNEXPLAINED), NOW).group.ending.unsaved


def test_a_canceled_job_does_not_repeat_its_final_save() -> None:
    canceled = replace(group(Saving(NOW, ON_REQUEST)), end_request=CANCEL)
    decision = decide_group(canceled, stopped(task_results=UNEXPLAINED, end_request=CANCEL), NOW)
    assert isinstance(decision.group.state, Ended)
