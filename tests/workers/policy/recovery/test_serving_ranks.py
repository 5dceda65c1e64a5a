"""Serving ranks: what their failures lead to. Each rank has its own node in the pure tests."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase
from tests.workers.local_ranks import ranked
from tests.workers.make import (
    END_REQUEST,
    GENERATION,
    NOW,
    ended,
    error,
    group,
    observe,
    outcome_of,
    rank,
    silent,
    spec,
    stacks,
    status,
)
from workers.contract.messages import Outcome, RankReport
from workers.policy.machine import decide_group
from workers.policy.model.group import Group, GroupDecision
from workers.policy.model.states import State, Stopping, Terminating, Training

ROLES = ("chief", "worker", "worker", "ps")
RESTART = "restart_in_place"


def training(**limits: Any) -> Group:
    given, incarnations = spec(4, roles=ROLES, **limits), {index: f"i{index}" for index in range(4)}
    made = group(Training(NOW - 700), given=given, incarnations=incarnations, has_progressed=True, started_at=NOW - 700)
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
    return decide_group(before, observe(*agents), now)


def incidents(decision: GroupDecision) -> list[tuple[Any, ...]]:
    return [(i.cause, i.blamed_rank, i.action) for i in decision.group.history.incidents]


TRAINS = training()
EXAMINED = TRAINS.with_generation(stacks_asked_at=NOW - 1)
REMOTE = "Detected at node loss. Additional GRPC error information from remote target /job:{}/replica:0/task:0 grpc_status:{}"
BAD_LABEL, PS_GONE = error("InvalidArgumentError", REMOTE.format("worker", 3)), error("UnavailableError", REMOTE.format("ps", 14))
NO_FILE = error("NotFoundError", REMOTE.format("worker", 5))
WAITING_CHIEF = rank(0, step_at=NOW - 10)


@pytest.mark.parametrize(
    ("before", "ranks", "state", "expected", "outcome"),
    [
        pytest.param(TRAINS, [], Training, [], None, id="all run"),
        pytest.param(TRAINS, [killed(1)], Stopping, [("signal", 1, RESTART)], None, id="a worker is killed"),
        pytest.param(TRAINS, [killed(3)], Stopping, [("signal", 3, RESTART)], None, id="the server is killed"),
        pytest.param(TRAINS, [killed(1), killed(3)], Stopping, [("signal", 1, RESTART)], None, id="a worker and the server are killed"),
        pytest.param(
            TRAINS,
            [ended(0, 1, NOW - 1, error=PS_GONE), killed(3)],
            Stopping,
            [("signal", 3, RESTART)],
            None,
            id="the chief misses the killed server",
        ),
        pytest.param(
            TRAINS, [ended(0, 1, error=BAD_LABEL)], Stopping, [("exception", 0, "stop")], Outcome.FAILED, id="a bad label on a worker"
        ),
        pytest.param(
            TRAINS, [ended(0, 1, error=NO_FILE)], Stopping, [("exception", 0, "stop")], Outcome.FAILED, id="a missing file on a worker"
        ),
        pytest.param(TRAINS, [ended(0, -9)], Stopping, [("signal", 0, RESTART)], None, id="the chief is killed"),
        pytest.param(TRAINS, [killed(1, launcher_lost=True)], Stopping, [("launcher_lost", None, RESTART)], None, id="a launcher is lost"),
        pytest.param(
            TRAINS,
            [serving(1, ended_at=NOW, exit_code=0)],
            Stopping,
            [("early_exit", 1, "stop")],
            Outcome.FAILED,
            id="a worker exits early",
        ),
        pytest.param(training(steps=40), [ended(0)], Stopping, [], Outcome.SUCCEEDED, id="the chief finishes"),
        pytest.param(TRAINS, [ended(0), killed(1)], Stopping, [], Outcome.SUCCEEDED, id="a worker dies after the end"),
        pytest.param(replace(TRAINS, end_request=END_REQUEST), [killed(1)], Terminating, [], None, id="a worker dies during a cancel"),
        pytest.param(EXAMINED, [WAITING_CHIEF], Training, [], None, id="the chief waits"),
        pytest.param(EXAMINED, [serving(1, os_state="T")], Training, [], None, id="a worker is stopped"),
        pytest.param(
            EXAMINED,
            [WAITING_CHIEF, serving(1, os_state="T")],
            Stopping,
            [("hang", 1, RESTART)],
            None,
            id="the chief waits for a stopped worker",
        ),
        pytest.param(
            EXAMINED,
            [WAITING_CHIEF, serving(3, os_state="T")],
            Stopping,
            [("hang", 3, RESTART)],
            None,
            id="the chief waits for a stopped server",
        ),
        pytest.param(
            EXAMINED,
            [rank(0, step_at=NOW - 601, started_at=NOW - 700)],
            Stopping,
            [("hang", 0, RESTART)],
            None,
            id="the chief is silent for too long",
        ),
    ],
)
def test_a_failure_of_any_role_stops_all_ranks_and_blames_its_origin(
    before: Group, ranks: list[RankReport], state: type[State], expected: list[Any], outcome: Outcome | None
) -> None:
    decision = decide(before, *ranks)
    assert (type(decision.group.state), incidents(decision), outcome_of(decision.group)) == (state, expected, outcome)
    assert len(decision.group.history.failures) == len(expected)


@pytest.mark.slow
def test_an_agent_spares_serving_ranks_from_sigterm(tmp_path: Path) -> None:
    script = "import os, signal; print(os.environ['KEEPSTEP_ROLE'], os.environ['KEEPSTEP_WORLD_SIZE']); signal.pause()"

    async def scenario() -> None:
        async with ranked(tmp_path, script, 4, roles=ROLES) as node:
            await node.until(lambda: [node.log(n) for n in (0, 1)] == ["chief 1\n", "worker 4\n"])
            node.ranks.terminate()
            await node.until(lambda: 0 not in node.ranks.pids())
            assert set(node.ranks.pids()) == {1, 2, 3}

    asyncio.run(scenario())
