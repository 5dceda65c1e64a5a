"""From silence to a verdict: when KeepStep inspects ranks, when it ends a group, and what it reports meanwhile."""

from dataclasses import replace

import pytest

from tests.workers.make import (
    GENERATION,
    NOW,
    STOP,
    TRAINS,
    observe,
    observe_ranks,
    rank,
    reason_of,
    spec,
    status,
)
from tests.workers.policy.sample_stacks import BARRIER, ON_A_LOCK, REDUCE, SLEEPS, idle_stacks
from workers.contract.agent_messages import KernelWait, RankStacks
from workers.policy.machine import decide_group
from workers.policy.model.actions import TakeStacks
from workers.policy.model.group import REPEAT_S, Group
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Training
from workers.policy.recovery.rank_watch import AGAIN_S, LOST_S, STACKS_S

STUCK = (idle_stacks(0, REDUCE), idle_stacks(1, ON_A_LOCK))
ONE_MAY_BE_WORKING = (idle_stacks(0, REDUCE), idle_stacks(1, SLEEPS, KernelWait.SOMETHING))
DEADLOCKED = (idle_stacks(0, REDUCE), idle_stacks(1, BARRIER))
STACKS_REQUESTED = TRAINS.with_generation(stacks_asked_at=NOW - 3)


def hung(stacks: tuple[RankStacks, ...], *answers: float | None, age: float = 12.0) -> GroupObservation:
    """Two ranks without a step for ``age`` seconds. ``answers``: the stack request that each node has answered."""
    ranks = (rank(0, step_at=NOW - age, started_at=NOW - 999), rank(1, step=39, step_at=NOW - age, started_at=NOW - 999))
    return observe(*(status(n, ranks[n], stacks_asked_at=asked, stacks=(stacks[n],) if asked else ()) for n, asked in enumerate(answers)))


@pytest.mark.parametrize(
    ("before", "seen", "actions", "reason", "look_again_in"),
    [
        pytest.param(TRAINS, hung(STUCK, None, None, age=7), (), "Training", 1.05, id="too early to take stacks"),
        pytest.param(TRAINS, hung(STUCK, None, None), (TakeStacks(NOW),), "Examining", STACKS_S, id="stacks are requested"),
        pytest.param(
            STACKS_REQUESTED, hung(STUCK, NOW - 3, None), (TakeStacks(NOW - 3),), "Examining", STACKS_S - 3, id="one has not answered"
        ),
        pytest.param(
            TRAINS.with_generation(stacks_asked_at=NOW - 20),
            hung(STUCK, NOW - 20, None, age=30),
            (TakeStacks(NOW - 20),),
            "Examining",
            REPEAT_S,
            id="one has not answered for long",
        ),
        pytest.param(
            STACKS_REQUESTED, hung(STUCK, NOW - 3, NOW - 99), (TakeStacks(NOW - 3),), "Examining", STACKS_S - 3, id="an old answer"
        ),
        pytest.param(STACKS_REQUESTED, hung(STUCK, NOW - 3, NOW - 3), STOP, "hang", 1, id="stuck for certain"),
        pytest.param(STACKS_REQUESTED, hung(DEADLOCKED, NOW - 3, NOW - 3), STOP, "hang", 1, id="a deadlock of two collectives"),
        pytest.param(STACKS_REQUESTED, hung(ONE_MAY_BE_WORKING, NOW - 3, NOW - 3), (), "Training", AGAIN_S - 3, id="one may still work"),
        pytest.param(
            TRAINS.with_generation(stacks_asked_at=NOW - AGAIN_S),
            hung(ONE_MAY_BE_WORKING, NOW - AGAIN_S, NOW - AGAIN_S),
            (TakeStacks(NOW),),
            "Examining",
            STACKS_S,
            id="stacks are requested again",
        ),
        pytest.param(
            STACKS_REQUESTED,
            hung(ONE_MAY_BE_WORKING, NOW - 3, NOW - 3, age=60),
            (),
            "Training",
            27,
            id="a longer pause is looked at less often",
        ),
        pytest.param(
            TRAINS.with_generation(stacks_asked_at=NOW - 99),
            hung(ONE_MAY_BE_WORKING, NOW - 99, NOW - 99),
            (TakeStacks(NOW),),
            "Examining",
            STACKS_S,
            id="the stacks are from an earlier pause",
        ),
        pytest.param(
            TRAINS.with_generation(stacks_asked_at=NOW - LOST_S),
            hung(STUCK, NOW - LOST_S, None, age=99),
            (TakeStacks(NOW),),
            "Examining",
            STACKS_S,
            id="a missing answer proves nothing",
        ),
        pytest.param(
            STACKS_REQUESTED, hung(ONE_MAY_BE_WORKING, NOW - 3, NOW - 3, age=601), STOP, "hang", 1, id="over its limit, whatever it does"
        ),
        pytest.param(
            TRAINS.with_generation(stacks_asked_at=NOW - STACKS_S),
            hung(ONE_MAY_BE_WORKING, None, None, age=601),
            STOP,
            "hang",
            1,
            id="over the limit, no node answers",
        ),
    ],
)
def test_silent_ranks_are_examined_and_stopped_only_on_proof_or_at_the_limit(
    before: Group, seen: GroupObservation, actions: object, reason: str, look_again_in: float
) -> None:
    decision = decide_group(before, seen, NOW)
    assert (decision.actions, reason_of(decision)) == (actions, reason)
    assert decision.look_again_at == pytest.approx(NOW + look_again_in)


def test_the_stacks_decide_who_is_blamed_and_stay_in_the_incident() -> None:
    (incident,) = decide_group(STACKS_REQUESTED, hung(STUCK, NOW - 3, NOW - 3), NOW).group.history.incidents
    assert (incident.cause, incident.blamed_rank, incident.blamed_node, incident.at) == ("hang", 1, "n1", pytest.approx(NOW - 12))
    assert incident.stacks == {0: "\n".join(REDUCE), 1: "\n".join(ON_A_LOCK)}
    assert incident.excerpt == "\n".join(ON_A_LOCK)
    late = TRAINS.with_generation(stacks_asked_at=NOW - STACKS_S)
    (incident,) = decide_group(late, hung(STUCK, None, None, age=601), NOW).group.history.incidents
    assert (incident.blamed_rank, incident.stacks) == (1, {})


def test_the_user_hears_once_of_each_place_that_takes_long() -> None:
    assert decide_group(STACKS_REQUESTED, hung(ONE_MAY_BE_WORKING, NOW - 3, NOW - 3, age=12), NOW).group.event_log.events == ()
    first = decide_group(STACKS_REQUESTED, hung(ONE_MAY_BE_WORKING, NOW - 3, NOW - 3, age=62), NOW).group
    (event,) = first.event_log.events
    assert (event.reason, event.rank) == ("LongPause", 1)
    assert event.message.startswith("rank 1 has been in stuck() (train.py:7) for 62 s; other ranks wait for it")
    assert decide_group(first, hung(ONE_MAY_BE_WORKING, NOW - 3, NOW - 3, age=62), NOW).group.event_log.events == first.event_log.events


def test_a_group_that_makes_progress_is_not_ended_and_gets_a_new_stack_request_next_time() -> None:
    after = decide_group(STACKS_REQUESTED, observe_ranks(rank(0), rank(1)), NOW)
    assert (type(after.group.state), after.actions, after.reason, after.group.generation.stacks_asked_at) == (
        Training,
        (),
        "Training",
        None,
    )


def test_the_longest_pause_that_went_well_is_remembered_over_generations() -> None:
    known = decide_group(TRAINS, observe_ranks(rank(0, longest_pause=250.0), rank(1)), NOW).group
    again = [rank(n, generation=GENERATION + 1, step_at=NOW - 700, started_at=NOW - 999, longest_pause=None) for n in (0, 1)]
    seen = observe(*(status(r.node_index, r, generation=GENERATION + 1) for r in again))
    assert decide_group(known.with_generation(number=GENERATION + 1), seen, NOW).group.progress.longest_pause == 250.0
    assert decide_group(known.with_generation(number=GENERATION + 1, stacks_asked_at=NOW - STACKS_S), seen, NOW).reason == "Examining"


@pytest.mark.parametrize(
    ("hang_s", "step", "idle", "stacks", "evidence"),
    [
        pytest.param("auto", 40, (5000, 9), ONE_MAY_BE_WORKING, None, id="one rank evaluates"),
        pytest.param("auto", None, (5000, 9), ONE_MAY_BE_WORKING, None, id="one rank works before the first step after a restart"),
        pytest.param("auto", 40, (5000, 599), ONE_MAY_BE_WORKING, None, id="the last progress is just within the limit"),
        pytest.param(
            "auto",
            40,
            (5000, 601),
            ONE_MAY_BE_WORKING,
            "no step for 5000.0 s and no sign of progress for 601.0 s; ",
            id="the last progress is just over the limit",
        ),
        pytest.param("auto", 40, (5000, 5000), ONE_MAY_BE_WORKING, "no step for 5000.0 s; ", id="no progress"),
        pytest.param("auto", 40, (5000, 9), STUCK, "no step for 5000.0 s and no sign of progress for 9.0 s; ", id="a proof needs no limit"),
        pytest.param(600.0, 40, (5000, 9), ONE_MAY_BE_WORKING, "no step for 5000.0 s; ", id="the user's limit is hard"),
    ],
)
def test_the_automatic_limit_counts_from_the_last_sign_of_progress(
    hang_s: float | str, step: int | None, idle: tuple[float, float], stacks: tuple[RankStacks, ...], evidence: str | None
) -> None:
    ranks = [rank(n, step=step, step_at=NOW - 5000, started_at=NOW - 9999) for n in range(2)]
    seen = observe(
        *(status(n, ranks[n], seconds_since_progress={n: idle[n]}, stacks_asked_at=NOW - 3, stacks=(stacks[n],)) for n in range(2))
    )
    decision = decide_group(replace(STACKS_REQUESTED, spec=spec(hang_s=hang_s)), seen, NOW)
    assert [incident.evidence[: len(evidence or "")] for incident in decision.group.history.incidents] == ([evidence] if evidence else [])
    assert NOW < (decision.look_again_at or 0) <= NOW + max(REPEAT_S, 600.05 - idle[1])
