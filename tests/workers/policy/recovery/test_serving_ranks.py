"""Serving ranks: what their failures lead to, and how an agent replaces one. Each rank has its own node in the pure tests."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase
from tests.workers.local_ranks import ranked
from tests.workers.make import END, GENERATION, NOW, ended, error, group, look, rank, short, silent, spec, stacks, status
from workers.contract.messages import RankReport
from workers.contract.timesheet import Bucket
from workers.policy.accounting import build_timesheet
from workers.policy.model.actions import RestartRank
from workers.policy.model.group import CoordinatorState, Group, GroupDecision
from workers.policy.restart import decide_group

ROLES = ("chief", "worker", "worker", "ps")
ALONE, ALL = "restart_rank", "restart_in_place"


def training(**limits: Any) -> Group:
    given, incarnations = spec(4, roles=ROLES, **limits), {index: f"i{index}" for index in range(4)}
    made = group(CoordinatorState.TRAINING, NOW - 700, given=given, incarnations=incarnations, has_progressed=True, started_at=NOW - 700)
    return replace(made, time_account=replace(made.time_account, generation=GENERATION))


def serving(number: int, **changes: Any) -> RankReport:
    return silent(number, phase=RankPhase.SERVE, **changes)


def killed(number: int, **changes: Any) -> RankReport:
    return serving(number, ended_at=NOW - 0.5, signal=9, **changes)


def decide(before: Group, *changed: RankReport, now: float = NOW) -> GroupDecision:
    """Ranks that are not ``changed`` are healthy. Stacks arrive at once."""
    by_rank = {r.rank: replace(r, role=ROLES[r.rank]) for r in (rank(0), *map(serving, (1, 2, 3)), *changed)}
    agents = (
        status(n, r, stacks_asked_at=before.generation.stacks_asked_at, stacks=(stacks(n, "main (train.py:9)"),))
        for n, r in by_rank.items()
    )
    return decide_group(before, look(*agents), now)


def incidents(decision: GroupDecision) -> list[tuple[Any, ...]]:
    return [(i.cause, i.blamed_rank, i.action) for i in decision.group.history.incidents]


TRAINS = training()
EXAMINED = TRAINS.with_generation(stacks_asked_at=NOW - 1)
REMOTE = "Detected at node loss. Additional GRPC error information from remote target /job:{}/replica:0/task:0 grpc_status:{}"
BAD_LABEL, PS_GONE = error("InvalidArgumentError", REMOTE.format("worker", 3)), error("UnavailableError", REMOTE.format("ps", 14))
NO_FILE = error("NotFoundError", REMOTE.format("worker", 5))
WAITS = rank(0, step_at=NOW - 10)


@pytest.mark.parametrize(
    ("before", "ranks", "stage", "expected"),
    [
        (TRAINS, [], CoordinatorState.TRAINING, []),
        (TRAINS, [killed(1)], CoordinatorState.TRAINING, [("signal", 1, ALONE)]),
        (TRAINS, [killed(1), killed(2)], CoordinatorState.TRAINING, [("signal", 1, ALONE), ("signal", 2, ALONE)]),
        (TRAINS, [killed(3)], CoordinatorState.STOPPING, [("signal", 3, ALL)]),
        (TRAINS, [killed(1), killed(3)], CoordinatorState.STOPPING, [("signal", 1, ALL)]),
        (TRAINS, [ended(0, 1, NOW - 1, error=PS_GONE), killed(3)], CoordinatorState.STOPPING, [("signal", 3, ALL)]),
        (TRAINS, [ended(0, 1, error=BAD_LABEL)], CoordinatorState.SAVING, [("exception", 0, "stop")]),
        (TRAINS, [ended(0, 1, error=NO_FILE)], CoordinatorState.SAVING, [("exception", 0, "stop")]),
        (TRAINS, [rank(0, step=None), killed(1)], CoordinatorState.STOPPING, [("signal", 1, ALL)]),
        (TRAINS, [ended(0, -9)], CoordinatorState.STOPPING, [("signal", 0, ALL)]),
        (TRAINS, [killed(1, launcher_lost=True)], CoordinatorState.STOPPING, [("launcher_lost", None, ALL)]),
        (TRAINS.with_generation(has_progressed=False), [killed(1)], CoordinatorState.STOPPING, [("signal", 1, ALL)]),
        (
            training(max_infrastructure=1),
            [killed(1), killed(2)],
            CoordinatorState.SAVING,
            [("signal", 1, ALONE), ("signal", 2, "relaunch")],
        ),
        (TRAINS, [serving(1, ended_at=NOW, exit_code=0)], CoordinatorState.SAVING, [("early_exit", 1, "stop")]),
        (training(steps=40), [ended(0)], CoordinatorState.FINISHING, []),
        (TRAINS, [ended(0), killed(1)], CoordinatorState.FINISHING, []),
        (replace(TRAINS, end_request=END), [killed(1)], CoordinatorState.ENDING, []),
        (EXAMINED, [WAITS], CoordinatorState.TRAINING, []),
        (EXAMINED, [serving(1, os_state="T")], CoordinatorState.TRAINING, []),
        (EXAMINED, [WAITS, serving(1, os_state="T")], CoordinatorState.TRAINING, [("hang", 1, ALONE)]),
        (EXAMINED, [WAITS, serving(3, os_state="T")], CoordinatorState.STOPPING, [("hang", 3, ALL)]),
        (EXAMINED, [rank(0, step_at=NOW - 601, started_at=NOW - 700)], CoordinatorState.STOPPING, [("hang", 0, ALL)]),
    ],
)
def test_the_role_decides_who_restarts(before: Group, ranks: list[RankReport], stage: CoordinatorState, expected: list[Any]) -> None:
    decision = decide(before, *ranks)
    assert (decision.group.stage, incidents(decision)) == (stage, expected)
    assert len(decision.group.history.failures) == len(expected)
    ordered = [action.rank for action in decision.actions if isinstance(action, RestartRank)]
    assert ordered == [blamed for _, blamed, _ in expected if stage is CoordinatorState.TRAINING]


def test_a_restart_is_ordered_until_it_shows_and_closed_by_the_next_step() -> None:
    again = decide(decide(TRAINS, killed(1)).group, killed(1))
    assert short(again) == (CoordinatorState.TRAINING, (RestartRank(GENERATION, 1, 0),), "Training")
    new = serving(1, restarts=1, started_at=NOW)
    started = decide(again.group, new)
    assert (started.actions, [i.recovered_at for i in started.group.history.incidents]) == ((), [None])
    closed = decide(started.group, new, rank(0, step=41, step_at=NOW + 1), now=NOW + 1).group
    assert [(i.recovery_seconds, i.lost_steps, i.blamed_node) for i in closed.history.incidents] == [(1.5, 0, "n1")]
    assert build_timesheet(closed, NOW + 2).pending is Bucket.PRODUCTIVE
    assert Bucket.RECOVERY not in closed.time_account.seconds


def test_a_worker_that_dies_again_without_a_step_waits() -> None:
    second = decide(decide(TRAINS, killed(1)).group, killed(1, restarts=1))
    assert (second.actions, len(second.group.history.incidents)) == ((), 2)
    assert decide(second.group, killed(1, restarts=1), now=NOW + 1).actions == (RestartRank(GENERATION, 1, 1),)


def test_the_wait_for_a_frozen_worker_is_booked_as_recovery() -> None:
    assert decide(EXAMINED, WAITS, serving(1, os_state="T")).group.time_account.seconds[Bucket.RECOVERY] == 10


@pytest.mark.slow
def test_an_agent_replaces_a_process_once_and_spares_serving_ranks_from_sigterm(tmp_path: Path) -> None:
    script = "import os, signal; print(os.environ['KEEPSTEP_ROLE'], os.environ['KEEPSTEP_WORLD_SIZE']); signal.pause()"

    async def scenario() -> None:
        async with ranked(tmp_path, script, 4, roles=ROLES) as node:
            await node.until(lambda: [node.log(n) for n in (0, 1)] == ["chief 1\n", "worker 4\n"])
            before = node.ranks.pids()
            node.ranks.restart(1, 0)
            await node.until(lambda: 1 not in node.ranks.pids())
            node.ranks.restart(1, 0)
            await node.until(lambda: node.log(1) == "worker 4\n" * 2)
            node.ranks.restart(1, 0)
            node.ranks.terminate()
            await node.until(lambda: 0 not in node.ranks.pids())
            assert {n: pid == before[n] for n, pid in node.ranks.pids().items()} == {1: False, 2: True, 3: True}

    asyncio.run(scenario())
