"""Which step a group saves when it ends without some of its nodes or snapshots, and who writes which share."""

from dataclasses import replace
from typing import Any

import pytest

from tests.workers.make import (
    DEAD_AGENT,
    END_REQUEST,
    GENERATION,
    LOST_AGENT,
    NOW,
    OVERDUE_SINCE,
    STOP,
    STUCK,
    committed,
    group,
    observe,
    recovery,
    spec,
    status,
    stored_snapshot,
)
from workers.contract.agent_messages import HeldParity, SnapshotCopy
from workers.contract.messages import NodePlace, Outcome, SaveProgress
from workers.policy.checkpoint_schedule import sum_save_progress
from workers.policy.endings import ON_REQUEST, SUCCESS
from workers.policy.final_checkpoint import GONE, SAVE_STALL_S, SaveOver, save_final_checkpoint
from workers.policy.machine import decide_group
from workers.policy.model.actions import ChangeActiveNodes, SaveCheckpoint, VerifyCheckpoint
from workers.policy.model.group import Group
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Gathering, Need, Saving, State, Stopping
from workers.policy.recovery.readiness import STOP_LIMIT_S

NODE_0_WITHOUT_PARITY = status(0, own_snapshots=(stored_snapshot(0, 39), stored_snapshot(0, 40)))
NODE_0_WITH_PARITY = replace(NODE_0_WITHOUT_PARITY, parity=(HeldParity(39, 2, ((1,),)),))
SAVING, SAVING_AFTER_LONG_WAIT = group(Saving(NOW - 10, ON_REQUEST)), group(Saving(OVERDUE_SINCE, ON_REQUEST))
LONG_DEAD_AGENT = replace(DEAD_AGENT, missing_since=OVERDUE_SINCE)
NODE_0_SAVES_BOTH_SHARES = (39, {1}, [(1, 0, [1])])


def save(before: Group, seen: GroupObservation, now: float) -> Any:
    """Return the actions of a save in progress, or the problem of one that is over."""
    result = save_final_checkpoint(before, before.state, seen, now)
    return result.problem if isinstance(result, SaveOver) else result.actions


def summary(actions: Any) -> Any:
    """Return (step, absent nodes, [(node, writer, fetched ranks)]) of a save, and anything else as it is."""
    match actions:
        case (SaveCheckpoint(_, step, True, absent, repairs),):
            return step, absent, [(repair.node, repair.writer, [fetch.rank for fetch in repair.fetches]) for repair in repairs]
    return actions


@pytest.mark.parametrize(
    ("before", "seen", "expected"),
    [
        pytest.param(SAVING, observe(NODE_0_WITH_PARITY, LOST_AGENT), NODE_0_SAVES_BOTH_SHARES, id="from parity"),
        pytest.param(
            SAVING,
            observe(replace(NODE_0_WITHOUT_PARITY, copies=(SnapshotCopy(1, 39, False, 2),)), LOST_AGENT),
            NODE_0_SAVES_BOTH_SHARES,
            id="from a neighbor's copy",
        ),
        pytest.param(SAVING, observe(NODE_0_WITHOUT_PARITY, LOST_AGENT), GONE, id="the lost share has no parity or copy"),
        pytest.param(
            SAVING.with_inventory(checkpoints=(committed(40),)),
            observe(NODE_0_WITHOUT_PARITY, LOST_AGENT),
            None,
            id="the newest step was saved before the loss",
        ),
        pytest.param(
            SAVING.with_inventory(checkpoints=(committed(39),)),
            observe(NODE_0_WITH_PARITY, LOST_AGENT),
            None,
            id="the step with parity is already saved",
        ),
        pytest.param(SAVING, observe(NODE_0_WITH_PARITY, DEAD_AGENT), STOP, id="an agent may return with a newer step"),
        pytest.param(
            SAVING_AFTER_LONG_WAIT,
            observe(NODE_0_WITH_PARITY, LONG_DEAD_AGENT),
            NODE_0_SAVES_BOTH_SHARES,
            id="a dead agent does not return",
        ),
        pytest.param(
            SAVING_AFTER_LONG_WAIT, observe(NODE_0_WITH_PARITY, STUCK), NODE_0_SAVES_BOTH_SHARES, id="the ranks of a node cannot be killed"
        ),
        pytest.param(
            SAVING, observe(NODE_0_WITH_PARITY, status(1)), (39, set(), [(1, 1, [1])]), id="a node with empty memory writes its own share"
        ),
        pytest.param(
            SAVING,
            observe(NODE_0_WITH_PARITY, status(1, active_nodes_hash=7)),
            (ChangeActiveNodes((0, 1)),),
            id="a node must first learn which nodes are active",
        ),
        pytest.param(
            SAVING,
            observe(NODE_0_WITHOUT_PARITY, status(1, own_snapshots=(stored_snapshot(1, 40, shared=False),))),
            (40, set(), [(1, 1, [1])]),
            id="a node repairs its damaged snapshot",
        ),
    ],
)
def test_the_final_save_rebuilds_a_missing_share_from_parity_or_copies(before: Group, seen: GroupObservation, expected: Any) -> None:
    assert summary(save(before, seen, NOW)) == expected


def test_each_absent_node_has_another_stand_in() -> None:
    survivors = [status(node, own_snapshots=(stored_snapshot(node, 40),), parity=(HeldParity(40, 4, ((node + 2,),)),)) for node in (0, 1)]
    seen = observe(*survivors, replace(LOST_AGENT, index=2), replace(LOST_AGENT, index=3))
    assert summary(save(group(Saving(NOW - 10, ON_REQUEST), given=spec(4)), seen, NOW)) == (
        40,
        {2, 3},
        [(2, 0, [2]), (3, 1, [3])],
    )


def test_a_job_that_succeeds_says_that_its_checkpoint_lacks_the_last_step() -> None:
    after = decide_group(group(Saving(NOW - 10, SUCCESS), checkpoints=(committed(39),)), observe(NODE_0_WITH_PARITY, LOST_AGENT), NOW).group
    assert (after.ending.outcome, after.ending.unsaved) == (Outcome.SUCCEEDED, f"{GONE}, so the newest checkpoint has step 39")
    assert after.ending.unsaved in after.ending.message


def test_a_node_that_leaves_cannot_stand_in_for_the_only_one_that_trains() -> None:
    before = group(Saving(NOW - 10, ON_REQUEST), given=replace(spec(1), nodes=(NodePlace(1, "n1"),))).with_membership(
        leaving=(NodePlace(0, "n0"),)
    )
    seen = observe(LOST_AGENT, inactive_agents=(AgentObservation(0, status(0, copies=(SnapshotCopy(0, 40, True, 1),))),))
    assert save(before, seen, NOW) == GONE


@pytest.mark.parametrize(("idle_s", "expected"), [(SAVE_STALL_S - 1, ()), (SAVE_STALL_S + 1, "it made no progress for 900 s")])
def test_only_a_stall_limits_a_write(idle_s: float, expected: Any) -> None:
    began = NOW - 2 * SAVE_STALL_S
    before = group(Saving(began, SUCCESS), end_request=replace(END_REQUEST, at=began, grace_s=0.0))
    writer = status(1, own_snapshots=(stored_snapshot(1, 40),), transfer_idle_s=idle_s)
    seen = observe(NODE_0_WITHOUT_PARITY, writer, tasks=frozenset({SaveCheckpoint(GENERATION, 40, True)}))
    assert save(before, seen, NOW) == expected


@pytest.mark.parametrize(
    ("state", "other", "reason"),
    [
        pytest.param(Gathering(NOW - 901, Need.NODES), replace(LOST_AGENT, ranks_ended_by=NOW), "NodeLost", id="no replacement is free"),
        pytest.param(Stopping(OVERDUE_SINCE), LONG_DEAD_AGENT, "NodeLost", id="an agent does not return"),
        pytest.param(Stopping(NOW - STOP_LIMIT_S - 1), STUCK, "NodeLost", id="a node does not stop"),
    ],
)
def test_a_group_that_gives_up_on_a_node_saves_without_waiting_again(state: State, other: Any, reason: str) -> None:
    seen, before = observe(NODE_0_WITH_PARITY, other), group(state, started_at=NOW - 1000, recovery=recovery())
    lost = decide_group(before, seen, NOW).group
    assert (type(lost.state), lost.ending.outcome, lost.ending.reason, lost.generation.number) == (
        Saving,
        Outcome.LOST,
        reason,
        GENERATION,
    )
    assert summary(decide_group(lost, seen, NOW).actions) == NODE_0_SAVES_BOTH_SHARES


def test_the_last_report_of_a_lost_node_does_not_hide_the_progress_of_an_older_step() -> None:
    seen = observe(status(0, saving=SaveProgress(39, 5, 9)), replace(LOST_AGENT, status=status(1, saving=SaveProgress(40, 1, 9))))
    assert sum_save_progress(seen.agents) == SaveProgress(39, 5, 9)


@pytest.mark.parametrize(("will_resume", "expected"), [(False, (VerifyCheckpoint(committed(40).url),)), (True, None)])
def test_only_a_job_that_ends_for_good_holds_its_nodes_to_read_its_checkpoint_back(will_resume: bool, expected: Any) -> None:
    request = EndRequest(at=NOW - 20, grace_s=30, save=True, will_resume=will_resume)
    saved = replace(SAVING.with_inventory(checkpoints=(committed(40),)), end_request=request)
    assert save(saved, observe(NODE_0_WITHOUT_PARITY, status(1, own_snapshots=(stored_snapshot(1, 40),))), NOW) == expected
