"""A coordinator with real agents neither waits for a reserve nor blames the job for it."""

import asyncio
from pathlib import Path

import pytest

from keepstep.protocol.reasons import EventReason
from tests.workers.local_agents import local_spec
from tests.workers.local_group import Actor, Group, coordinated
from workers.contract.group_spec import Assignment
from workers.contract.messages import NodePlace
from workers.contract.secrets import Secrets
from workers.coordinator import agents
from workers.policy.model.states import Need

pytestmark = pytest.mark.slow

RESERVE_NODE = NodePlace(7, "n7")


async def add_reserve(group: Group) -> Actor:
    await group.until(lambda: group.coordinator.group.started_at)
    await group.coordinator.assign(Assignment(reserves=(RESERVE_NODE,)), Secrets(), 1)
    await group.until(lambda: [each for each in group.coordinator.group.membership.reserves if each.warming_since is None])
    return group.actors[RESERVE_NODE.index]


async def await_status(group: Group, reserve: Actor) -> None:
    reserve.agent.context.notify_change()
    version = reserve.agent.status().version
    await group.until(lambda: group.coordinator.agents.observations[RESERVE_NODE.index].status.version >= version)


def test_a_group_that_closes_cleans_up_after_its_silent_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agents, "CLOSE_RESERVE_S", 1.0)
    cleaned: list[NodePlace] = []

    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            (await add_reserve(group)).responsive.clear()
            monkeypatch.setattr(agents, "clean_up_machine", lambda key, place: not cleaned.append(place))
            assert await asyncio.wait_for(group.coordinator.close(1), agents.CLOSE_S)
            assert cleaned == [RESERVE_NODE]

    asyncio.run(run())


def test_users_get_the_notes_of_a_reserve_only_once_it_is_granted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with coordinated(local_spec(tmp_path, nodes=2), monkeypatch) as group:

            def has_note() -> bool:
                return any(event.message == "a file was added" for event in group.coordinator.group.event_log.events)

            reserve = await add_reserve(group)
            reserve.agent.context.notes.add(0, EventReason.NOTICE, "a file was added")
            await await_status(group, reserve)
            await group.lose_nodes(group.spec.nodes[1])
            await group.until(lambda: group.coordinator.group.membership.lost)
            assert not has_note()
            await group.coordinator.assign(Assignment(nodes=(RESERVE_NODE,)), Secrets(), 1)
            await group.until(has_note)

    asyncio.run(run())


def test_an_input_that_has_changed_on_a_reserve_does_not_end_the_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with coordinated(local_spec(tmp_path, nodes=2), monkeypatch) as group:
            reserve = await add_reserve(group)
            reserve.agent.parts.setup.problem, reserve.agent.parts.setup.input_changed = "'a.txt' is gone", True
            await await_status(group, reserve)
            await group.lose_nodes(group.spec.nodes[1])
            await group.until(lambda: getattr(group.coordinator.group.state, "need", None) is Need.NODES or group.coordinator.group.ending)
            assert group.coordinator.group.ending is None

    asyncio.run(run())
