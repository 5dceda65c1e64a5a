"""Real coordinators, agents, launchers and ranks: a whole group run from this process, with a stand-in for Ray."""

import asyncio
import contextlib
import os
import pickle
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import ActorDiedError, RayTaskError

from tests.workers.local_agents import NO_SECRETS, SCRIPT
from workers.agent.actor import Agent
from workers.agent.address import NodeGone
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace
from workers.contract.orders import CloseAgent
from workers.contract.secrets import Secrets
from workers.coordinator import agents, state_store
from workers.coordinator.actor import Coordinator
from workers.coordinator.agent_actors import PickledArgument, split_arguments
from workers.policy.model.group import SavedGroup


class Actor:
    """An agent as others reach it through Ray: ``actor.order.remote(...)`` is awaited, and raises what Ray raises."""

    def __init__(self, agent: Agent) -> None:
        self.agent, self.died = agent, False
        self.responsive = asyncio.Event()
        self.responsive.set()

    def __getattr__(self, order: str) -> Any:
        return SimpleNamespace(remote=lambda *args: asyncio.ensure_future(self._answer(order, *pickle.loads(pickle.dumps(args)))))

    async def close_agent(self) -> None:
        await self.agent.apply(self.agent.leader.term, CloseAgent())

    async def _answer(self, order: str, *args: Any) -> Any:
        await self.responsive.wait()
        self.died = self.died or order == "leave"
        try:
            answer = None if self.died else await getattr(self.agent, order)(*args)
        except Exception as error:
            raise RayTaskError(order, "", error) from error
        if self.died:
            raise ActorDiedError
        return answer


class KeyValueStore:
    """The calls of Ray's store that a coordinator makes. They wait until ``responsive`` is set."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self.responsive = asyncio.Event()
        self.responsive.set()

    async def async_internal_kv_keys(self, prefix: bytes, namespace: bytes) -> list[bytes]:
        return [name for name in self._values if name.startswith(prefix)]

    async def async_internal_kv_get(self, name: bytes, namespace: bytes) -> bytes:
        return self._values[name]

    async def async_internal_kv_put(self, name: bytes, value: bytes, overwrite: bool, namespace: bytes) -> None:
        await self.responsive.wait()
        self._values[name] = value


class Group:
    """``coordinator``: the newest; ``exits``: how coordinators have ended themselves."""

    def __init__(self, spec: GroupSpec, patch: pytest.MonkeyPatch) -> None:
        self.spec, self.actors, self.exits = spec, dict[int, Actor](), list[int]()
        self.can_create_agents = asyncio.Event()  # until then no agent can be made
        self.can_create_agents.set()
        self._loop = asyncio.get_running_loop()
        patch.setattr(agents, "make_agent", self._make_agent)
        self._lost: set[str] = set()
        patch.setattr(agents, "find_node_address", self._address_of)
        patch.setattr(agents, "release_node", lambda key, place: None)
        patch.setattr(agents, "clean_up_machine", lambda key, place: True)
        patch.setattr(agents, "RANKS_END_S", 0.0)
        self.store = KeyValueStore()
        patch.setattr(state_store, "internal_kv_get_gcs_client", lambda: self.store)
        patch.setattr(os, "_exit", self._exit)
        self.start_coordinator()

    def start_coordinator(self, fence: int = 1) -> None:
        self.coordinator = Coordinator(*split_arguments(self.spec, NO_SECRETS, fence))

    async def saved_state(self) -> SavedGroup:
        state = await state_store.StateStore(self.spec.key).load()
        assert state is not None
        return state

    def _make_agent(self, spec: PickledArgument[GroupSpec], place: NodePlace, secrets: Secrets, is_reserve: bool) -> Actor:
        """Called in a thread; the agent's tasks belong to the loop."""
        self._address_of(place.node_id)
        return asyncio.run_coroutine_threadsafe(self._agent(pickle.loads(pickle.dumps(spec)), place, secrets), self._loop).result()

    def _address_of(self, node_id: str) -> str:
        if node_id in self._lost:
            raise NodeGone(node_id)
        return "127.0.0.1"

    async def _agent(self, spec: GroupSpec, place: NodePlace, secrets: Secrets) -> Actor:
        await self.can_create_agents.wait()
        if (index := place.index) not in self.actors or self.actors[index].died:
            self.actors[index] = Actor(Agent(spec, place, "127.0.0.1", adopts=False, secrets=secrets, owner="tests"))
        return self.actors[index]

    def _exit(self, code: int) -> None:
        self.exits.append(code)
        self.kill_coordinator()
        raise asyncio.CancelledError

    def kill_coordinator(self) -> None:
        """Kill the coordinator. Its agents stay alive."""
        for task in (*self.coordinator._tasks, *self.coordinator._running.values(), *self.coordinator.agents._watchers.values()):
            task.cancel()

    async def lose_agents(self) -> None:
        for actor in self.actors.values():
            await actor.close_agent()
            actor.died = True

    async def lose_nodes(self, *places: NodePlace) -> None:
        """All at once, with their memory."""
        for place in places:
            self._lost.add(place.node_id)
            self.actors[place.index].died = True
        await asyncio.gather(*(self.actors[place.index].close_agent() for place in places))
        for place in places:
            for task in self.actors[place.index].agent._tasks:
                task.cancel()

    async def kill_agent(self, index: int) -> None:
        """Its files in shared memory stay."""
        agent = self.actors[index].agent
        self.can_create_agents.clear()
        self.actors[index].died = True
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("workers.agent.parts.remove_folders", lambda key: None)
            await self.actors[index].close_agent()
        for task in agent._tasks:
            task.cancel()
        self.can_create_agents.set()

    async def until(self, holds: Callable[[], Any], within: float = 30.0) -> Any:
        deadline = time.monotonic() + within
        while not (found := holds()):
            assert time.monotonic() < deadline, self.coordinator.group
            await asyncio.sleep(0.01)
        return found


@contextlib.asynccontextmanager
async def coordinated(spec: GroupSpec, patch: pytest.MonkeyPatch, script: str = SCRIPT) -> AsyncIterator[Group]:
    """Yield a real coordinator that launches ``script`` on real agents and restarts it after failures."""
    work = Path(spec.storage_url) / "work"
    work.mkdir(parents=True, exist_ok=True)
    (work / "train.py").write_text(script)
    group = Group(spec, patch)
    try:
        yield group
    finally:
        group.kill_coordinator()
        group.coordinator.agents.closed = True  # ``wait_for`` may swallow a cancel. That watcher would find the next group's agents
        await group.lose_agents()
