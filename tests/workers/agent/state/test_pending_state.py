"""Real ranks start before their large snapshots are verified, and wait for that in ``run.restore``."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from keepstep.protocol.report import RankPhase, Source
from keepstep.snapshot.slots import iter_headers, list_snapshots
from tests.keepstep.peer_nodes import flip
from tests.workers.local_agents import led, local_spec
from workers.agent.actor import Agent
from workers.agent.state import node_snapshots
from workers.contract.agent_messages import FetchPlan, RestoreOrder
from workers.contract.orders import FetchParts
from workers.policy.model.actions import AllowRestore

pytestmark = pytest.mark.slow

SCRIPT = """
import os, time
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state={"w": np.zeros(50_000)}).state
assert (state["w"] == run.steps).all()
while run.steps < (3 if os.environ["KEEPSTEP_GENERATION"] == "0" else 4):
    state = {"w": state["w"] + 1}
    run.step(state=state)
time.sleep(600)
"""


@pytest.fixture(autouse=True)
def _all_snapshots_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_snapshots, "SMALL_SNAPSHOT_BYTES", 0)


def snapshot_steps(agent: Agent) -> list[int]:
    return sorted(held.step for held in list_snapshots(agent.context.shm, [0], verify=False))


async def test_ranks_wait_and_all_snapshots_stay_until_every_node_has_the_state(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path), SCRIPT) as group:
        (agent,) = group.agents
        await group.launch()
        await group.until(lambda: snapshot_steps(agent) == [2, 3], checkpointing=False)
        await group.launch(RestoreOrder(Source.MEMORY, 2, pending=True))
        assert [held.verified for held in agent.status().own_snapshots] == [False, False]
        await group.call(FetchParts(1, (FetchPlan(0, (), ()),)))
        await group.until(lambda: agent.status().fetch.done and agent.status().ranks[0].phase is RankPhase.RESTORE, checkpointing=False)
        await group.call(AllowRestore(0))  # a late order
        await asyncio.sleep(0.2)
        assert (agent.status().ranks[0].restored_at, snapshot_steps(agent)) == (None, [2, 3])
        await group.call(AllowRestore(1))
        await group.until(lambda: group.steps() == 4, checkpointing=False)
        assert agent.status().ranks[0].restored == 2


async def test_a_damaged_step_costs_more_launches_but_no_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.workers.local_group import coordinated  # it imports Ray

    async with coordinated(local_spec(tmp_path, verification="skip"), monkeypatch, SCRIPT) as group:
        await group.until(lambda: group.coordinator.group.progress.best_step == 3 and snapshot_steps(group.actors[0].agent) == [2, 3])
        agent = group.actors[0].agent
        ((path, header),) = [(path, header) for *_, path, header in iter_headers(agent.context.shm, [0]) if header.step == 3]
        flip(path, header.own_sections()[0].stop - 100)
        os.kill(agent.ranks.pids()[0], signal.SIGKILL)
        await group.until(lambda: [i.recovered_at for i in group.coordinator.group.history.incidents if i.recovered_at])
        state = group.coordinator.group
        (incident,) = state.history.incidents
        assert (incident.restored_from, incident.resumed_step, incident.lost_steps) == (Source.MEMORY, 2, 1)
        assert (state.generation.number, len(state.history.failures)) == (2, 1)
        (why,) = [event.message for event in state.event_log.events if event.reason == "StateUnusable"]
        assert why.startswith("step 3 cannot be restored")
        assert "the own part of rank 0 is damaged" in why
