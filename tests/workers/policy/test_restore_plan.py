"""Which snapshots two nodes hold in memory, and which step they can assemble together."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import Source
from tests.workers.make import (
    NOW,
    STORAGE_30,
    catalog_entry,
    committed,
    event_reasons,
    group,
    idle,
    observe,
    observe_snapshots,
    spec,
    state_actions_reason,
    status,
    stored_snapshot,
)
from workers.contract.agent_messages import AgentStatus, FetchPlan, FetchStatus, RestoreOrder, SnapshotCopy, SnapshotHolder
from workers.policy.machine import decide_group
from workers.policy.model.actions import LaunchGeneration, ReadCatalog, StageCheckpoint
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Launching, Restoring, State
from workers.policy.recovery.restore_choice import STORAGE_S
from workers.policy.restore_plan import SOURCES, find_state_in_memory, plan_fetches


def node(index: int, *holdings: Any, copies: tuple[tuple[int, int], ...] = (), kept: tuple[int, ...] = (), **changes: Any) -> AgentStatus:
    """One rank per node. ``copies``: (rank, step) held for a neighbor; ``kept``: steps of which it has a whole copy of its own rank."""
    all_copies = (*(SnapshotCopy(r, s, False, 2) for r, s in copies), *(SnapshotCopy(index, s, True, 2) for s in kept))
    return status(index, own_snapshots=holdings, copies=all_copies, **changes)


def unverified(rank: int, step: int) -> Any:
    return replace(stored_snapshot(rank, step), verified=False)


def from_memory(step: int, pending: bool = False) -> RestoreOrder:
    return RestoreOrder(Source.MEMORY, step, pending=pending)


def from_peers(step: int) -> RestoreOrder:
    return RestoreOrder(Source.PEER, step, pending=True)


# Node 1 has lost everything. Node 0 has received rank 1's own state of step 20.
NODE_1_WIPED = observe(node(0, stored_snapshot(0, 20), stored_snapshot(0, 40), copies=((1, 20),)), node(1))
SHARED_PART_DAMAGED = observe(
    node(0, stored_snapshot(0, 40, shared=False), stored_snapshot(0, 39)), node(1, stored_snapshot(1, 40), stored_snapshot(1, 39))
)
UNVERIFIED = observe(node(0, unverified(0, 39), unverified(0, 40)), node(1, unverified(1, 39), unverified(1, 40)))


@pytest.mark.parametrize(
    ("seen", "restore"),
    [
        pytest.param(observe_snapshots((39, 40), (39, 40)), from_memory(40), id="whole in memory"),
        pytest.param(UNVERIFIED, from_memory(40, pending=True), id="not verified yet"),
        pytest.param(
            observe(node(0, unverified(0, 30), unverified(0, 40)), node(1, unverified(1, 30))),
            from_memory(30, True),
            id="only some have the newer one",
        ),
        pytest.param(
            observe(node(0, stored_snapshot(0, 40, shared=False)), node(1, stored_snapshot(1, 40))),
            from_peers(40),
            id="a shared part is damaged",
        ),
        pytest.param(SHARED_PART_DAMAGED, from_peers(40), id="repair before the step that is whole"),
        pytest.param(
            observe(node(0, stored_snapshot(0, 40, own=False)), node(1, stored_snapshot(1, 40))), None, id="no node has a rank's own state"
        ),
        pytest.param(
            observe(node(0, stored_snapshot(0, 40, shared=False)), node(1, stored_snapshot(1, 40, shared=False))),
            None,
            id="all replicas are damaged",
        ),
        pytest.param(
            observe(
                node(0, stored_snapshot(0, 40, own=False), stored_snapshot(0, 39)), node(1, stored_snapshot(1, 40), stored_snapshot(1, 39))
            ),
            from_memory(39),
            id="the step before is whole",
        ),
        pytest.param(NODE_1_WIPED, from_peers(20), id="a node lost its memory"),
        pytest.param(observe(node(0, kept=(20, 40), copies=((1, 20),)), node(1, kept=(20,))), from_peers(20), id="only copies"),
        pytest.param(observe(node(0, stored_snapshot(0, 40), kept=(40,)), node(1, stored_snapshot(1, 39))), None, id="no neighbor has it"),
        pytest.param(
            observe(node(0, kept=(20,), copies=((1, 20),)), AgentObservation(1, None)), from_peers(20), id="the agent said nothing yet"
        ),
        pytest.param(idle(), None, id="no memory"),
    ],
)
def test_a_restore_takes_the_newest_step_that_the_nodes_can_assemble(seen: GroupObservation, restore: RestoreOrder | None) -> None:
    assert find_state_in_memory(group(Restoring(NOW - 10)), seen) == restore


def plan(*agents: AgentStatus, **changes: Any) -> dict[int, tuple[FetchPlan, ...]]:
    seen = observe(*(replace(a, peer_address=port(a.index), fetch=a.fetch or FetchStatus()) for a in agents))
    return plan_fetches(group(Launching(NOW - 10), given=spec(len(agents), **changes), restore=from_peers(40)), seen)


def port(index: int) -> PeerAddress:
    return PeerAddress(f"10.0.0.{index}", 1, "token")


def holder(index: int, rank: int) -> SnapshotHolder:
    return SnapshotHolder(index, rank, port(index))


def test_each_node_learns_only_the_sources_of_its_own_ranks() -> None:
    assert plan(node(0, stored_snapshot(0, 40), copies=((1, 40),)), node(1)) == {
        0: (FetchPlan(0, (), ()),),
        1: (FetchPlan(1, (holder(0, 1),), (holder(0, 0),)),),
    }
    assert list(plan(node(0, stored_snapshot(0, 40), fetch=FetchStatus(done=True)), node(1))) == [1]


def test_ranks_of_the_same_local_number_stand_in_for_each_other() -> None:
    """Two nodes with two ranks each: one lost the first half of the shared arrays, the other one the second half."""
    first = status(0, own_snapshots=(stored_snapshot(0, 40, shared=False), stored_snapshot(1, 40)))
    second = status(1, own_snapshots=(stored_snapshot(2, 40), stored_snapshot(3, 40, shared=False)))
    assert plan(first, second, processes_per_node=2) == {
        0: (FetchPlan(0, (), (holder(1, 2),)), FetchPlan(1, (), ())),
        1: (FetchPlan(2, (), ()), FetchPlan(3, (), (holder(0, 1),))),
    }


def test_a_resize_loses_no_old_rank_if_one_node_is_done_before_the_other_gets_its_order() -> None:
    before = group(Launching(NOW - 10), given=spec(2), restore=replace(from_peers(40), world_size=8))
    waiting = [status(index, copies=(SnapshotCopy(index, 40, True, 8),), fetch=FetchStatus()) for index in (0, 1)]
    first = [fetch.rank for fetch in plan_fetches(before, observe(*waiting))[1]]
    done = status(1, copies=tuple(SnapshotCopy(rank, 40, rank == 1, 8) for rank in first), fetch=FetchStatus(done=True))
    second = [fetch.rank for fetch in plan_fetches(before, observe(waiting[0], done))[0]]
    assert sorted(first + second) == [*range(8)]


def test_a_node_fetches_from_the_next_few_nodes_with_a_valid_snapshot() -> None:
    fetches = plan(*(status(i, own_snapshots=(stored_snapshot(i, 40, shared=i not in (61, 62)),)) for i in range(64)))
    assert [[h.node for h in fetches[index][0].shared] for index in (61, 62)] == [[63, *range(SOURCES - 1)]] * 2


@pytest.mark.parametrize(
    ("seen", "changes", "state", "actions", "reason"),
    [
        pytest.param(
            SHARED_PART_DAMAGED,
            {},
            Launching,
            (LaunchGeneration(4, from_peers(40), 41),),
            "Launching",
            id="a damaged part is fetched from a peer",
        ),
        pytest.param(
            UNVERIFIED,
            {"unfetchable_steps": (40,)},
            Launching,
            (LaunchGeneration(4, from_memory(39, True), 41),),
            "Launching",
            id="an unverified step turned out damaged",
        ),
        pytest.param(
            SHARED_PART_DAMAGED,
            {"unfetchable_steps": (40,)},
            Launching,
            (LaunchGeneration(4, RestoreOrder(Source.MEMORY, 39), 41),),
            "Launching",
            id="the repair failed before",
        ),
        pytest.param(NODE_1_WIPED, {}, Launching, (LaunchGeneration(4, from_peers(20), 41),), "Launching", id="from the neighbor"),
        pytest.param(
            NODE_1_WIPED,
            {"checkpoints": (committed(20),)},
            Launching,
            (LaunchGeneration(4, from_peers(20), 41),),
            "Launching",
            id="a peer wins a tie with storage",
        ),
        pytest.param(
            NODE_1_WIPED,
            {"checkpoints": (committed(30),)},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "ReadingCatalog",
            id="storage may be newer",
        ),
        pytest.param(
            observe(*(a.status for a in NODE_1_WIPED.agents if a.status), catalog=(catalog_entry(30), catalog_entry(20))),
            {"checkpoints": (committed(30),)},
            Restoring,
            (StageCheckpoint(catalog_entry(30).url),),
            "ReadingCheckpoint",
            id="storage is newer",
        ),
        pytest.param(
            observe(*(a.status for a in NODE_1_WIPED.agents if a.status), catalog=(catalog_entry(30, "torn"), catalog_entry(10))),
            {"checkpoints": (committed(30),)},
            Launching,
            (LaunchGeneration(4, from_peers(20), 41),),
            "Launching",
            id="the newer one in storage is torn",
        ),
        pytest.param(
            observe(*(a.status for a in NODE_1_WIPED.agents if a.status), catalog=(catalog_entry(10),)),
            {"unfetchable_steps": (20,)},
            Restoring,
            (StageCheckpoint(catalog_entry(10).url),),
            "ReadingCheckpoint",
            id="the fetch failed, an older one from storage",
        ),
    ],
)
def test_the_freshest_state_is_taken(
    seen: GroupObservation, changes: dict[str, Any], state: type[State], actions: Any, reason: str
) -> None:
    assert state_actions_reason(decide_group(group(Restoring(NOW - 10), **changes), seen, NOW)) == (state, actions, reason)


@pytest.mark.parametrize(
    ("steps", "text"),
    [
        (((39, 40), (), (), (39, 40), ()), "no node has the state of ranks 1 to 2, 4 at step 40, so the job goes back to its start"),
        (((1,), (), (1,), (1,), (1,)), None),
        (((), (), (), (), ()), None),
    ],
)
def test_an_event_names_the_ranks_whose_state_is_gone(steps: tuple[tuple[int, ...], ...], text: str | None) -> None:
    before = group(Restoring(NOW - 10), given=spec(5), incarnations={index: f"i{index}" for index in range(5)})
    events = decide_group(before, observe_snapshots(*steps, catalog=()), NOW).group.event_log.events
    assert [e.message.partition(". ")[0] for e in events if e.reason == "StateUnusable"] == ([text] if text else [])


@pytest.mark.parametrize(
    ("seen", "state", "actions"),
    [
        (
            observe_snapshots((20,), (20,), catalog_problem="EIO"),
            Launching,
            (LaunchGeneration(4, RestoreOrder(Source.MEMORY, 20), 41),),
        ),
        (
            observe(*(a.status for a in NODE_1_WIPED.agents if a.status), catalog_problem="EIO"),
            Launching,
            (LaunchGeneration(4, from_peers(20), 41),),
        ),
    ],
)
def test_an_older_state_in_memory_is_taken_where_storage_stays_away(seen: GroupObservation, state: type[State], actions: Any) -> None:
    newer = (committed(30),)
    soon = decide_group(group(Restoring(NOW - STORAGE_S + 1), checkpoints=newer), seen, NOW)
    assert state_actions_reason(soon) == (Restoring, (ReadCatalog(NOW - STORAGE_S + 1),), "ReadingCatalog")
    late = decide_group(group(Restoring(NOW - STORAGE_S - 1), checkpoints=newer), seen, NOW)
    assert state_actions_reason(late)[:2] == (state, actions)
    assert event_reasons(late) == ["StorageUnavailable"]
    stuck = decide_group(group(Restoring(NOW - 601, STORAGE_30), checkpoints=newer), seen, NOW)
    assert state_actions_reason(stuck)[:2] == (state, actions)
