"""Which steps parity brings back, and from which nodes."""

from dataclasses import replace

import pytest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import Source
from tests.workers.make import NOW, group, observe, spec, status, stored_snapshot
from workers.contract.agent_messages import AgentStatus, FetchStatus, HeldParity, RebuildPlan, RestoreOrder, SnapshotCopy
from workers.policy.model.states import Launching, Restoring
from workers.policy.restore_plan import find_state_in_memory, plan_fetches, plan_rebuilds, report_lost_state

PORTS = [PeerAddress("host", number, "token") for number in range(6)]
A, B, C, D = PORTS[:4]


def node(index: int, steps: tuple[int, ...] = (39, 40), parity: tuple[int, ...] = (39,)) -> AgentStatus:
    """One of six nodes with one rank each. The even ones form a group, and the odd ones another."""
    holdings = tuple(replace(stored_snapshot(index, step), verified=False) for step in steps)
    covered = tuple(HeldParity(step, 6, (((index + 2) % 6, (index + 4) % 6),)) for step in parity)
    return status(index, own_snapshots=holdings, parity=covered, peer_address=PORTS[index], fetch=FetchStatus())


def empty_node(index: int) -> AgentStatus:
    return node(index, (), ())


def six_nodes(*changed: AgentStatus) -> list[AgentStatus]:
    return list(({index: node(index) for index in range(6)} | {one.index: one for one in changed}).values())


@pytest.mark.parametrize(
    ("nodes", "step"),
    [
        pytest.param(six_nodes(empty_node(0)), 39, id="one node is lost"),
        pytest.param(six_nodes(empty_node(0), empty_node(1)), 39, id="one node of each parity group is lost"),
        pytest.param(
            six_nodes(empty_node(0), node(2, parity=(39, 40)), node(4, parity=(39, 40))), 40, id="all holders have parity of the newer step"
        ),
        pytest.param(six_nodes(empty_node(0), node(2, parity=(39, 40))), 39, id="only one holder has parity of the newer step"),
        pytest.param(six_nodes(empty_node(0), empty_node(2)), None, id="two nodes of a parity group are lost"),
        pytest.param(six_nodes(empty_node(0), node(2, parity=())), None, id="a holder lacks its parity"),
        pytest.param(six_nodes(empty_node(0), node(2, steps=(40,))), None, id="a holder lacks its own part"),
        pytest.param(
            six_nodes(empty_node(0), replace(node(2, steps=()), copies=(SnapshotCopy(2, 39, True, 6),))),
            39,
            id="a holder has its own part only as a copy",
        ),
    ],
)
def test_a_restore_takes_the_newest_step_that_parity_can_rebuild(nodes: list[AgentStatus], step: int | None) -> None:
    restore = find_state_in_memory(group(Restoring(NOW - 10), given=spec(6)), observe(*nodes))
    assert restore == (step and RestoreOrder(Source.PEER, step, pending=True))


def test_a_rank_gets_its_parity_as_a_source_also_if_its_own_part_seems_valid() -> None:
    launched = group(Launching(NOW - 10), given=spec(6), restore=RestoreOrder(Source.PEER, 39, pending=True))
    plan = plan_fetches(launched, observe(*six_nodes(empty_node(0))))
    assert plan[0][0].own == (RebuildPlan((PORTS[4], C), ((2, C), (4, PORTS[4]))),)
    assert [len(plan[index][0].own) for index in range(6)] == [1, 1, 0, 1, 0, 1]


def test_a_mirror_needs_no_other_rank_and_stripes_of_other_groups_do_not_mix() -> None:
    assert plan_rebuilds([(B, (0,))], {}, {0}) == {0: RebuildPlan((B,), ())}
    assert plan_rebuilds([(B, (None, 0)), (C, (0, 1))], {1: B}, {0}) == {0: RebuildPlan((C, B), ((1, B),))}
    assert plan_rebuilds([(B, (0, 2)), (C, (1, 0, 3)), (D, (1, 2, 0))], {1: B, 2: C, 3: D}, {0}) == {}


@pytest.mark.parametrize(
    ("lost", "why"),
    [
        (six_nodes(empty_node(0), empty_node(2)), "Two nodes that back each other up"),
        (six_nodes(empty_node(0), node(2, parity=())), "That state"),
    ],
)
def test_the_event_says_why_parity_did_not_help(lost: list[AgentStatus], why: str) -> None:
    (event,) = report_lost_state(
        group(Restoring(NOW - 10), given=spec(6)), observe(*lost), NOW, RestoreOrder(Source.STORAGE, 20)
    ).event_log.events
    assert f"so the job goes back to the checkpoint of step 20. {why}" in event.message


def test_the_event_does_not_name_a_survivor_that_had_not_copied_the_newest_step() -> None:
    """The safe step is that of the checkpoint."""
    nodes = six_nodes(empty_node(0), empty_node(2), node(1, steps=(39,)))
    seen = observe(
        *(replace(one, own_snapshots=tuple(replace(h, step=42) if h.step == 40 else h for h in one.own_snapshots)) for one in nodes)
    )
    (event,) = report_lost_state(group(Restoring(NOW - 10), given=spec(6)), seen, NOW, RestoreOrder(Source.STORAGE, 39)).event_log.events
    assert event.message.startswith("no node has the state of ranks 0, 2 at step 42")
    assert "Two nodes that back each other up" in event.message
