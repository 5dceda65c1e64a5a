"""A closed agent leaves nothing behind, even if more orders arrive."""

import asyncio
from pathlib import Path

import pytest

from tests.workers.local_agents import NO_SECRETS, LocalAgents, local_spec
from workers.agent import leader
from workers.contract.agent_messages import FetchPlan
from workers.contract.orders import CloseAgent, FetchParts
from workers.policy.model.actions import StageCheckpoint


async def test_a_late_order_recreates_nothing(tmp_path: Path) -> None:
    led = LocalAgents(local_spec(tmp_path), NO_SECRETS)
    (agent,) = led.agents
    await agent.apply(1, CloseAgent())
    with pytest.raises(RuntimeError, match="starts nothing any more"):
        await agent.apply(1, StageCheckpoint(str(tmp_path / "c")))
    await agent.apply(1, FetchParts(3, (FetchPlan(0, (), ()),)))
    assert not agent.context.shm.exists()
    assert await agent.apply(1, CloseAgent()) == []  # may be asked for again


async def test_an_agent_without_a_leader_cleans_up_and_exits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, early_exits: list[str]
) -> None:
    monkeypatch.setattr(leader, "LEADERLESS_S", 0.0)
    (agent,) = LocalAgents(local_spec(tmp_path), NO_SECRETS).agents
    with pytest.raises(RuntimeError, match="would end pytest"):
        await asyncio.gather(*agent._tasks)
    assert not agent.context.shm.exists()
    assert early_exits.pop() == "AgentSupervisor._exit_without_leader"
