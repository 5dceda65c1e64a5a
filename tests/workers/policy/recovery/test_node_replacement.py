"""The rules that replace nodes, shrink and grow. Nodes n0 and n1 train, and n2 is a spare, unless a test says otherwise."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.reasons import COPIES_BLOCK, EventReason
from keepstep.protocol.report import RankPhase
from tests.workers.make import (
    GENERATION,
    NOW,
    RAISED,
    STOP,
    TERMINATE,
    committed,
    ended,
    event_reasons,
    group,
    observe,
    outcome_of,
    rank,
    recovery,
    silent,
    spec,
    state_actions_reason,
    status,
    summarize,
)
from workers.contract.agent_messages import BrokenLink, SnapshotCopy
from workers.contract.group_spec import Assignment
from workers.contract.health import NodeFault
from workers.contract.messages import NodePlace, Outcome, RankReport
from workers.policy.active_nodes import SHORT_SHUN_S, SHUN_S, build_node_report, choose_active_nodes, update_membership
from workers.policy.lost_nodes import find_lost_nodes
from workers.policy.machine import decide_group
from workers.policy.model.actions import PauseRanks, ReleaseNode, SaveCheckpoint
from workers.policy.model.group import Group
from workers.policy.model.group_state import EndRequest, SpareNode
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Ended, Gathering, Need, Pausing, Restoring, State, Stopping, Terminating, Training

PLACES = [NodePlace(index, f"n{index}") for index in range(6)]
ADDRESSES = [PeerAddress(f"10.0.0.{index}", 7000, "token") for index in range(2)]
SPARE = AgentObservation(2, status(2))
LOST_NODE = AgentObservation(1, status(1, rank(1)), NOW - 1, died=True, node_lost=True, ranks_ended_by=NOW)


def group_with_spares(state: State, spares: tuple[int, ...] = (2,), membership: dict[str, Any] | None = None, **changes: Any) -> Group:
    made = group(state, started_at=NOW - 100, has_progressed=isinstance(state, Training | Pausing), **changes)
    return made.with_membership(spares=tuple(SpareNode(PLACES[index], NOW - 5) for index in spares), next_index=6, **membership or {})


def agent_with_broken_link(silent_s: float, index: int = 0, **changes: Any) -> AgentObservation:
    broken = (BrokenLink(ADDRESSES[1 - index], silent_s),)
    return AgentObservation(index, status(index, peer_address=ADDRESSES[index], broken_links=broken, **changes), heard_at=NOW)


def unresponsive_agent(**changes: Any) -> AgentObservation:
    return AgentObservation(1, status(1, rank(1), **{"peer_address": ADDRESSES[1], "network_s": 2.5} | changes), heard_at=NOW - 3)


@pytest.mark.parametrize(
    ("agents", "ranks_ended_by_lost_node"),
    [
        pytest.param((status(0), unresponsive_agent()), {}, id="only the coordinator misses it"),
        pytest.param((agent_with_broken_link(2.6), unresponsive_agent()), {1: False}, id="cut off, and about to end its ranks"),
        pytest.param((agent_with_broken_link(3.5), unresponsive_agent()), {1: True}, id="cut off for long enough to have ended its ranks"),
        pytest.param((agent_with_broken_link(3.5), unresponsive_agent(network_s=20.0)), {1: False}, id="its own limit counts"),
        pytest.param(
            (agent_with_broken_link(3.6), replace(unresponsive_agent(), heard_at=NOW - 9)), {1: False}, id="its limit may have grown"
        ),
        pytest.param(
            (agent_with_broken_link(9), unresponsive_agent(generation=GENERATION - 1)), {1: False}, id="a launch may be on its way"
        ),
        pytest.param((agent_with_broken_link(9), replace(unresponsive_agent(), died=True)), {}, id="only its agent died"),
        pytest.param(
            (agent_with_broken_link(9), unresponsive_agent(peer_address=replace(ADDRESSES[1], port=1))),
            {},
            id="a link to its previous agent",
        ),
        pytest.param(
            (replace(agent_with_broken_link(9), heard_at=NOW - 5), unresponsive_agent()),
            {},
            id="the node that reports the broken link is silent too",
        ),
        pytest.param((status(0), replace(LOST_NODE, ranks_ended_by=NOW + 1)), {1: False}, id="Ray's report proves nothing"),
        pytest.param((status(0), LOST_NODE), {1: True}, id="Ray reported the loss long enough ago"),
        pytest.param((agent_with_broken_link(9), agent_with_broken_link(9, 1)), {}, id="both respond, and their link broke recently"),
        pytest.param(
            (agent_with_broken_link(10), agent_with_broken_link(10, 1)), {0: True}, id="both respond, but their link stays broken"
        ),
    ],
)
def test_an_unreachable_node_is_lost_and_its_ranks_count_as_ended_only_after_its_timeout(
    agents: tuple[Any, ...], ranks_ended_by_lost_node: dict[int, bool]
) -> None:
    assert {
        index: loss.ranks_ended for index, loss in find_lost_nodes(group_with_spares(Stopping(NOW - 10)), observe(*agents), NOW).items()
    } == ranks_ended_by_lost_node


ELASTIC = {"elastic": True, "short_of_nodes_since": NOW - 10}


@pytest.mark.parametrize(
    ("size", "membership", "ready", "warming", "lineup"),
    [
        pytest.param(3, {}, (3,), (), (0, 1, 2), id="nothing to do"),
        pytest.param(3, {"lost": {1}}, (3,), (4,), (0, 3, 2), id="the others keep their ranks"),
        pytest.param(3, {"lost": {1}}, (), (), None, id="a job that is not elastic does not shrink"),
        pytest.param(3, ELASTIC | {"lost": {1}}, (), (), (0, 2), id="shrinks"),
        pytest.param(3, ELASTIC | {"lost": {1}, "short_of_nodes_since": NOW - 9}, (), (), None, id="no shrink before shrink_s"),
        pytest.param(3, ELASTIC | {"lost": {1}}, (), (3,), None, id="no shrink while a spare warms up"),
        pytest.param(3, ELASTIC | {"lost": {0, 1}}, (), (), None, id="no shrink below min_nodes"),
        pytest.param(3, ELASTIC | {"lost": {1}, "failed_sizes": {2}}, (), (), None, id="no shrink to a size that failed"),
        pytest.param(3, ELASTIC | {"lost": {0, 1}}, (3,), (), (3, 2), id="replaces and shrinks"),
        pytest.param(3, {"draining": {0}}, (3,), (), (3, 1, 2), id="drains"),
        pytest.param(3, {"draining": {0}}, (), (), (0, 1, 2), id="a drain waits for a node"),
        pytest.param(3, {"draining": {0}, "lost": {2}}, (3,), (), (0, 1, 3), id="lost nodes first"),
        pytest.param(3, ELASTIC | {"draining": {0, 1}}, (), (), (0, 2), id="drains as far as it can"),
        pytest.param(
            3,
            {"draining": {0, 1}, "fault_by_index": {0: NodeFault("hot")}},
            (3,),
            (),
            (3, 1, 2),
            id="a sick node is replaced before another draining one",
        ),
        pytest.param(2, {"elastic": True}, (3, 4), (), (0, 1, 3), id="grows"),
    ],
)
def test_spares_replace_lost_then_draining_nodes_and_only_elastic_jobs_resize(
    size: int, membership: dict[str, Any], ready: tuple[int, ...], warming: tuple[int, ...], lineup: Any
) -> None:
    given = group_with_spares(
        Gathering(NOW - 10, Need.NODES), (), membership, given=replace(spec(3, min_nodes=2), nodes=tuple(PLACES[:size]))
    )
    spares = tuple(SpareNode(PLACES[index], None if index in ready else NOW) for index in ready + warming)
    assert choose_active_nodes(given.with_membership(spares=spares), NOW) == (lineup and tuple(PLACES[index] for index in lineup))


@pytest.mark.parametrize(
    ("spares", "agents", "waited_s", "expected"),
    [
        pytest.param((2,), (status(0, rank(0)), LOST_NODE), 1, (Stopping, STOP, "StoppingRanks"), id="a survivor's rank still runs"),
        pytest.param(
            (2,),
            (status(0), replace(LOST_NODE, ranks_ended_by=NOW + 1)),
            1,
            (Stopping, STOP, "StoppingRanks"),
            id="the lost node's ranks may still run",
        ),
        pytest.param((2,), (status(0), LOST_NODE), 1, (Gathering, (ReleaseNode(PLACES[1]),), "LineupChanged"), id="the spare takes over"),
        pytest.param((), (status(0), LOST_NODE), 899, (Gathering, (), "WaitingForNodes"), id="no spare yet"),
        pytest.param((), (status(0), LOST_NODE), 901, (Ended, (), "NodeLost"), id="no spare in time"),
        pytest.param((), (replace(LOST_NODE, index=0), LOST_NODE), 1, (Ended, (), "NodeLost"), id="all nodes are lost"),
    ],
)
def test_a_lost_node_is_replaced_once_all_ranks_have_ended(
    spares: tuple[int, ...], agents: tuple[Any, ...], waited_s: float, expected: tuple[Any, ...]
) -> None:
    state = Stopping(NOW - 1) if waited_s == 1 else Gathering(NOW - waited_s, Need.NODES)
    before = group_with_spares(state, spares, recovery=recovery())
    assert state_actions_reason(decide_group(before, observe(*agents, inactive_agents=(SPARE,)), NOW)) == expected


def test_a_kill_that_was_the_first_sign_of_a_lost_node_becomes_one_incident() -> None:
    killed = decide_group(
        group_with_spares(Training(NOW - 10)), observe(status(0, rank(0)), status(1, ended(1, -9)), inactive_agents=(SPARE,)), NOW
    ).group
    after = decide_group(killed, observe(status(0), LOST_NODE, inactive_agents=(SPARE,)), NOW + 1).group
    assert [(i.cause, i.blamed_node, i.blamed_rank, i.action) for i in after.history.incidents] == [
        ("node_lost", "n1", None, "replace_node")
    ]
    assert len(after.history.failures) == 1


def test_a_broken_link_between_responding_nodes_names_both_and_blames_none() -> None:
    seen = observe(agent_with_broken_link(3, severed_link=BrokenLink(ADDRESSES[1], 2.6)), agent_with_broken_link(3, 1))
    failed = decide_group(group_with_spares(Training(NOW - 10), ()), seen, NOW).group
    (incident,) = failed.history.incidents
    assert (incident.cause, incident.blamed_node) == ("network", None)
    assert "n0 at 10.0.0.0 cannot reach its neighbor at 10.0.0.1" in incident.message
    assert decide_group(failed, seen, NOW).reason == "WaitingForNetwork"
    apart = decide_group(failed, observe(agent_with_broken_link(10), agent_with_broken_link(10, 1)), NOW).group
    assert (apart.state, apart.history.incidents) == (Gathering(NOW, Need.NODES), (incident,))


def test_changed_data_on_a_replacement_ends_the_job_but_on_an_idle_spare_does_not() -> None:
    spare = AgentObservation(2, status(2, ready=False, problem="'a.txt' is gone", input_changed=True))
    end = decide_group(
        group_with_spares(Gathering(NOW - 10, Need.NODES), recovery=recovery()),
        observe(status(0), LOST_NODE, inactive_agents=(spare,)),
        NOW,
    ).group
    assert (end.ending.reason, "'a.txt' is gone" in end.ending.message) == ("UserError", True)
    idle = decide_group(
        group_with_spares(Training(NOW - 10)), observe(status(0, rank(0)), status(1, rank(1)), inactive_agents=(spare,)), NOW
    )
    assert (type(idle.group.state), event_reasons(idle)) == (Training, ["NodesChanged"])


def test_a_spare_that_cannot_start_is_released_and_not_asked_for_again() -> None:
    before = group_with_spares(Gathering(NOW - 10, Need.NODES), recovery=recovery())
    decision = decide_group(
        before, observe(status(0), LOST_NODE, inactive_agents=(AgentObservation(2, status(2, ready=False, problem="no torch")),)), NOW
    )
    report = build_node_report(decision.group)
    assert (decision.actions, event_reasons(decision)) == ((ReleaseNode(PLACES[2]),), ["NodesChanged"])
    assert (report.missing, report.shunned, report.held) == (1, {"n2"}, {0, 1, 2})
    late = observe(status(0), LOST_NODE, released=frozenset({2}), assignment=Assignment((PLACES[2],)))
    assert build_node_report(decide_group(decision.group, late, NOW).group).held == {0, 1}


DRAIN = {"draining": frozenset({1})}
SICK = DRAIN | {"fault_by_index": {1: NodeFault("GPU 0 is too hot")}}


def test_a_drain_pauses_the_ranks_and_costs_no_budget() -> None:
    asked = decide_group(
        group_with_spares(Training(NOW - 10), membership=DRAIN),
        observe(status(0, rank(0)), status(1, rank(1)), inactive_agents=(SPARE,)),
        NOW,
    )
    assert asked.actions == (PauseRanks(GENERATION, 42),)
    paused = [status(index, rank(index, phase=RankPhase.PAUSED, phase_at=NOW)) for index in (0, 1)]
    one = observe(paused[0], status(1, rank(1)), inactive_agents=(SPARE,))
    assert [type(decide_group(asked.group, one, NOW + late).group.state) for late in (1, 31)] == [Pausing, Stopping]
    evaluating = observe(paused[0], status(1, rank(1, step=39)), inactive_agents=(SPARE,))
    assert type(decide_group(asked.group, evaluating, NOW + 300).group.state) is Pausing
    stopping = decide_group(asked.group, observe(*paused, inactive_agents=(SPARE,)), NOW)
    moved = decide_group(stopping.group, observe(status(0), status(1), inactive_agents=(SPARE,)), NOW)
    assert (moved.group.spec.active_indexes, moved.group.membership.leaving, moved.actions) == ((0, 2), (PLACES[1],), ())
    assert moved.group.history.failures == moved.group.history.incidents == ()


SHRINK = Pausing(NOW - 5, 40, save=True)


def shrinking(**changes: Any) -> Group:
    return group_with_spares(SHRINK, spares=(), membership=DRAIN | ELASTIC, given=spec(min_nodes=1), **changes)


def observe_pins(step: int, report: Callable[..., RankReport] = rank, **changes: Any) -> GroupObservation:
    return observe(*(status(index, report(index, **changes), pinned={index: step}) for index in (0, 1)))


def test_a_shrink_waits_until_the_paused_step_is_saved() -> None:
    paused = observe_pins(40, phase=RankPhase.PAUSED)
    saving = decide_group(shrinking(), paused, NOW)
    assert state_actions_reason(saving) == (Pausing, (SaveCheckpoint(GENERATION, 40),), "SavingBeforeShrinking")
    assert decide_group(saving.group, replace(paused, tasks=frozenset(saving.actions)), NOW + 3600).reason == "SavingBeforeShrinking"


def test_a_shrink_does_not_wait_for_the_pins_of_ranks_that_died_while_paused() -> None:
    """Their agents no longer read the pins, and so report them forever."""
    before = shrinking(checkpoints=(committed(40),))
    before = replace(before, checkpointing=replace(before.checkpointing, read_back=committed(40).url))
    dead = observe_pins(40, ended, code=-9, phase=RankPhase.PAUSED)
    assert type(decide_group(before, dead, NOW).group.state) is Stopping


def test_a_crash_on_a_sick_node_names_the_fault_once_the_node_is_replaced() -> None:
    before = group_with_spares(Gathering(NOW - 10, Need.NODES), membership=SICK, recovery=recovery(blamed_node="n1"))
    (incident,) = decide_group(before, observe(status(0), status(1), inactive_agents=(SPARE,)), NOW).group.history.incidents
    assert incident.hint == "node n1 has a fault: GPU 0 is too hot"


def test_a_script_without_snapshots_gets_sigterm_and_its_exit_is_not_a_success() -> None:
    before = group_with_spares(Training(NOW - 10), membership=DRAIN, reports_steps=False)
    asked = decide_group(before, observe(status(0, silent(0)), status(1, silent(1)), inactive_agents=(SPARE,)), NOW)
    assert (asked.actions, asked.group.state) == (TERMINATE, Terminating(NOW))
    exited = [status(index, ended(index, signaled_by_us=True), stopped=False) for index in (0, 1)]
    assert summarize(decide_group(asked.group, observe(*exited, inactive_agents=(SPARE,)), NOW + 1)) == (
        Stopping,
        STOP,
        "StoppingRanks",
    )


@pytest.mark.parametrize(
    ("membership", "blamed", "cause", "generation", "state"),
    [
        (SICK, "n1", "hardware", GENERATION, Gathering),
        (DRAIN, "n1", "hardware", GENERATION, Restoring),
        (SICK, "n0", "hardware", GENERATION, Restoring),
        (SICK, "n1", "signal", GENERATION, Restoring),
        (SICK, "n0", "hang", GENERATION, Restoring),
        pytest.param(SICK, "n0", "hang", GENERATION - 1, Gathering, id="the restart has hung too"),
    ],
)
def test_ranks_do_not_restart_on_a_sick_node_that_failed(
    membership: dict[str, Any], blamed: str, cause: str, generation: int, state: type[State]
) -> None:
    failed = recovery(blamed_node=blamed)
    failed = replace(failed, incident=replace(failed.incident, cause=cause, generation=generation))
    before = group_with_spares(Stopping(NOW - 10), (), membership, recovery=failed)
    assert type(decide_group(before, observe(status(0), status(1)), NOW).group.state) is state


@pytest.mark.parametrize(("last_trained_size", "outcome", "cause"), [(3, None, "cannot_resize"), (2, Outcome.FAILED, "exception")])
def test_an_error_right_after_a_resize_does_not_fail_the_job(last_trained_size: int, outcome: Outcome | None, cause: str) -> None:
    shrunk = replace(spec(3, min_nodes=1), nodes=tuple(PLACES[:2]))
    before = group_with_spares(Training(NOW - 10), (), {"elastic": True, "last_trained_size": last_trained_size}, given=shrunk)
    after = decide_group(before, observe(status(0, rank(0)), status(1, RAISED)), NOW).group
    assert (outcome_of(after), after.history.incidents[-1].cause) == (outcome, cause)


@pytest.mark.parametrize(("save", "state"), [(True, Restoring), (False, Ended)])
def test_a_suspension_waits_until_the_new_lineup_has_the_state(save: bool, state: type[State]) -> None:
    before = group_with_spares(Restoring(NOW - 10), (), {"last_trained_size": 2})
    assert type(decide_group(before, observe(status(0), status(1), end_request=EndRequest(NOW, 30, save)), NOW).group.state) is state


@pytest.mark.parametrize("will_resume", [True, False])
def test_a_cancel_does_not_wait_for_a_replacement(will_resume: bool) -> None:
    before = group_with_spares(Gathering(NOW - 10, Need.NODES), (), {"last_trained_size": 2})
    seen = observe(status(0), LOST_NODE, end_request=EndRequest(NOW, 30, True, will_resume))
    assert (decide_group(before, seen, NOW).group.end_request is None) == will_resume


def test_a_suspension_that_cannot_wait_any_longer_says_what_it_lost() -> None:
    before = group_with_spares(Restoring(NOW - 10), (), {"last_trained_size": 2})
    assert (
        "changing its nodes"
        in decide_group(before, observe(status(0), status(1), end_request=EndRequest(NOW - 301, 30, True)), NOW).group.ending.unsaved
    )


@pytest.mark.parametrize(("silent_s", "reason"), [(44, "Launching"), (46, "ReadingCatalog")])
def test_a_slow_leaving_node_keeps_the_only_copy(silent_s: float, reason: str) -> None:
    before = group_with_spares(Restoring(NOW - 10), (), {"leaving": (PLACES[2],)}, given=spec(1))
    leaving = AgentObservation(2, status(2, copies=(SnapshotCopy(0, 40, True, 1),)), NOW - silent_s)
    assert decide_group(before, observe(status(0), inactive_agents=(leaving,)), NOW).reason == reason


def test_an_old_spare_may_restart_its_launcher() -> None:
    training = (status(0, rank(0)), status(1, rank(1)))
    warm = decide_group(
        group_with_spares(Training(NOW - 10), given=spec(spare_nodes=1)), observe(*training, inactive_agents=(SPARE,)), NOW
    ).group
    cold = observe(*training, inactive_agents=(AgentObservation(2, status(2, ready=False)),))
    restarted = decide_group(warm, cold, NOW + 3600)
    assert (event_reasons(restarted), event_reasons(decide_group(restarted.group, cold, NOW + 4201))) == ([], ["NodesChanged"])


@pytest.mark.parametrize(("texts", "trains_on"), [([], False), ([""], True), ([COPIES_BLOCK], False)])
def test_a_job_grows_only_if_it_can_take_a_snapshot(texts: list[str], trains_on: bool) -> None:
    notes = tuple((0, EventReason.SNAPSHOTS_DEGRADED, text) for text in texts)
    before = group_with_spares(
        Training(NOW - 10), membership={"elastic": True}, given=replace(spec(2, min_nodes=1), nodes=tuple(PLACES[:1]))
    )
    after = decide_group(before, observe(status(0, rank(0), notes=notes), inactive_agents=(SPARE,)), NOW).group
    assert isinstance(after.state, Training) is trains_on


@pytest.mark.parametrize(("membership", "outcome", "cause"), [(SICK, None, "sick_node"), (DRAIN, Outcome.FAILED, "exception")])
def test_an_error_on_a_sick_node_does_not_fail_the_job(membership: dict[str, Any], outcome: Outcome | None, cause: str) -> None:
    after = decide_group(group_with_spares(Training(NOW - 10), (), membership), observe(status(0, rank(0)), status(1, RAISED)), NOW).group
    assert (outcome_of(after), after.history.incidents[-1].cause) == (outcome, cause)


@pytest.mark.parametrize(
    ("spares", "changes", "doubts", "moves", "wanted"),
    [
        pytest.param((2,), {}, (), True, 0, id="a spare is ready"),
        pytest.param((), {}, (), False, 1, id="it asks for a spare, and does not shrink"),
        pytest.param((2,), {"restored_at": None}, (), False, 0, id="no snapshots"),
        pytest.param((2,), {}, ("StateNotSaved",), False, 0, id="incomplete snapshots"),
    ],
)
def test_a_suspect_node_is_left_only_if_no_work_is_lost(
    spares: tuple[int, ...], changes: dict[str, Any], doubts: tuple[str, ...], moves: bool, wanted: int
) -> None:
    before = group_with_spares(Training(NOW - 10), spares, {"elastic": True}, doubts=doubts, given=spec(min_nodes=1, shrink_s=0))
    seen = observe(
        *(status(n, rank(n, **changes)) for n in range(2)), inactive_agents=(SPARE,) * len(spares), assignment=Assignment(unwanted=0)
    )
    after = decide_group(before, seen, NOW).group
    assert (isinstance(after.state, Pausing | Terminating), build_node_report(after).missing, build_node_report(after).wanted) == (
        moves,
        0,
        wanted,
    )
    assert choose_active_nodes(after, NOW) == (PLACES[2 if spares else 0], PLACES[1])  # a restart takes the spare in any case


@pytest.mark.parametrize(("waited_s", "shunned"), [(SHORT_SHUN_S - 1, {"n2"}), (SHORT_SHUN_S + 1, set())])
def test_a_job_that_stands_still_tries_a_shunned_node_again(waited_s: float, shunned: set[str]) -> None:
    membership = {"lost": frozenset({1}), "short_of_nodes_since": NOW - 100, "avoided_until": {"n2": NOW - waited_s + SHUN_S}}
    assert (
        build_node_report(
            update_membership(group_with_spares(Gathering(NOW - 10, Need.NODES), (), membership), observe(status(0), LOST_NODE), NOW)
        ).shunned
        == shunned
    )


@pytest.mark.parametrize(("url", "warns"), [("s3://bucket/job", True), ("/shared/job", False), ("file:///shared/job", False)])
def test_a_lost_node_takes_files_with_it_only_with_an_object_store(url: str, warns: bool) -> None:
    before = group_with_spares(
        Gathering(NOW - 10, Need.NODES), membership={"lost": frozenset({1})}, given=replace(spec(), storage_url=url), recovery=recovery()
    )
    seen = observe(status(0, stopped=True, fenced_generation=GENERATION), LOST_NODE, inactive_agents=(SPARE,))
    decision = decide_group(replace(before, ranks=(rank(0), rank(1))), seen, NOW)
    assert (decision.reason, "WorkSkipped" in event_reasons(decision)) == ("LineupChanged", warns)
