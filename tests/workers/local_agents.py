"""Real agents, launchers and ranks, driven by the checkpoint rules and tasks: a group without Ray and the coordinator's loop."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from orchestrator.jobs.service.submission import new_job_id
from tests.workers.make import NO_RESTORE, change_group, spec
from workers.agent.actor import Agent
from workers.contract.agent_messages import LaunchOrder, RestoreOrder
from workers.contract.group_spec import GroupSpec
from workers.contract.orders import (
    AgentOrder,
    CloseAgent,
    LaunchRanks,
)
from workers.contract.secrets import Secrets
from workers.coordinator.checkpoint_tasks import CheckpointTasks
from workers.coordinator.peer_addresses import build_launch_orders
from workers.policy.checkpointing import apply_task_results, committing_generation, decide_checkpointing
from workers.policy.endings import SUCCESS
from workers.policy.final_checkpoint import SaveInProgress, save_final_checkpoint
from workers.policy.model.actions import CheckpointTask, CoordinatorAction, StopRanks
from workers.policy.model.group import Group, new_group
from workers.policy.model.observation import AgentObservation, GroupObservation, list_rank_reports, measure_idle_s
from workers.policy.model.states import Saving, Training

NO_SECRETS = Secrets()
SCRIPT = """
import time
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state={"w": np.zeros(50_000), "rank": run.rank}).state
while True:
    state = {"w": state["w"] + 1, "rank": run.rank}
    run.step(state=state)
    time.sleep(0.005)
"""


def local_spec(storage: Path, nodes: int = 1, **changes: Any) -> GroupSpec:
    """Return the spec of a job that runs train.py on this machine and takes a snapshot at every step."""
    fields: dict[str, Any] = {
        "job_id": new_job_id(),
        "framework": "plain",
        "strategy": None,
        "command": ("python", "train.py"),
        "storage_url": str(storage),
        "snapshot_every_steps": 1,
    }
    return spec(nodes=nodes, **fields | changes)


class LocalAgents:
    """``call`` works like the coordinator's. ``orders`` lists the calls made."""

    def __init__(self, given: GroupSpec, secrets: Secrets) -> None:
        self.spec = given
        self.agents = [Agent(given, node, "127.0.0.1", adopts=False, secrets=secrets, owner="tests") for node in given.nodes]
        self.group: Group = change_group(
            new_group(given, time.time()), state=Training(time.time()), has_progressed=True, started_at=time.time()
        )
        each = [partial(agent.apply, 1) for agent in self.agents]
        self.tasks = CheckpointTasks(
            given, self.call, lambda: each, lambda: measure_idle_s(self.observe(), time.time()), time.time, lambda: None
        )
        self.generation = -1

    async def call(self, order: AgentOrder[Any], without: Collection[int] = ()) -> dict[int, Any]:
        """Send an order to all agents. As with Ray, an agent finishes it even if the caller stops waiting."""
        orders = [asyncio.ensure_future(agent.apply(1, order)) for agent in self.agents if agent.context.index not in without]
        answers = await asyncio.gather(*map(asyncio.shield, orders), return_exceptions=True)
        for answer in answers:
            if isinstance(answer, BaseException):
                raise answer
        return dict(enumerate(answers))

    async def stay_in_contact(self) -> None:
        """Stand in for the coordinator's polls. Without them, an agent ends its ranks and its process."""
        while True:
            for agent in self.agents:
                agent.leader.accept(agent.leader.term)
            await asyncio.sleep(0.5)

    def observe(self) -> GroupObservation:
        agents = tuple(AgentObservation(a.context.index, a.status()) for a in self.agents)
        return GroupObservation(agents, tasks=frozenset(self.tasks.running), storage_hangs=self.tasks.storage_hangs)

    async def run_checkpoint_rules(self) -> None:
        """One turn of the coordinator's loop, as far as checkpoints go."""
        seen = replace(self.observe(), task_results=self.tasks.results())
        group, found = apply_task_results(replace(self.group, ranks=list_rank_reports(self.group, seen)), seen, time.time())
        self.group, following = decide_checkpointing(group, seen, time.time())
        await self._act(*found, *following)

    async def _act(self, *actions: CoordinatorAction) -> None:
        self.tasks.committer.committing_generation = committing_generation(self.group)
        for action in actions:
            if isinstance(action, AgentOrder):
                await self.call(action)
            elif isinstance(action, CheckpointTask):
                self.tasks.start(action)

    async def save_final_checkpoint(self) -> str | None:
        """Return why the newest state of the ended ranks is not in storage, or None if it is."""
        self.group = self.group.enter(Saving(time.time(), SUCCESS))
        while isinstance(last := save_final_checkpoint(self.group, self.group.state, self.observe(), time.time()), SaveInProgress):
            await self._act(*last.actions)
            await asyncio.sleep(0.01)
            await self.run_checkpoint_rules()
        return last.problem

    async def until(self, holds: Callable[[], Any], within: float = 20.0, checkpointing: bool = True) -> None:
        """``checkpointing``: checkpoints are made meanwhile, as while a group trains."""
        deadline = time.monotonic() + within
        while not holds():
            assert time.monotonic() < deadline, f"{self.events()} {[a.status() for a in self.agents]}"
            if checkpointing:
                await self.run_checkpoint_rules()
            await asyncio.sleep(0.01)

    def events(self) -> list[tuple[str, str]]:
        return [(e.reason, e.message) for e in self.group.event_log.events]

    def event_messages(self, reason: str, part: str = "") -> list[str]:
        return [message for found, message in self.events() if found == reason and part in message]

    async def launch(self, restore: RestoreOrder = NO_RESTORE) -> None:
        await self.until(lambda: all(a.parts.launcher.ready for a in self.agents))
        await self.stop()
        self.generation += 1
        self.group = self.group.with_generation(number=self.generation)
        order = LaunchOrder(self.generation, restore, restore.step + 1, "127.0.0.1", 1, False)
        orders = build_launch_orders(order, self.spec, [agent.parts.peer_server.address for agent in self.agents])
        for agent, own in zip(self.agents, orders, strict=True):
            await agent.apply(1, LaunchRanks(own))

    async def stop(self) -> None:
        for agent in self.agents:
            await agent.apply(1, StopRanks(self.generation))

    def steps(self) -> int:
        found = [r.step or 0 for a in self.agents for r in a.ranks.reports()]
        return min(found, default=0)


@contextlib.asynccontextmanager
async def led(given: GroupSpec, script: str = SCRIPT, secrets: Secrets = NO_SECRETS) -> AsyncIterator[LocalAgents]:
    """Yield real agents that run ``script``, with this process as their coordinator. ``launch()`` starts the ranks."""
    work = Path(given.storage_url) / "work"
    work.mkdir(parents=True, exist_ok=True)
    (work / "train.py").write_text(script)
    group = LocalAgents(given, secrets)
    contact = asyncio.create_task(group.stay_in_contact())
    try:
        yield group
    finally:
        for task in (contact, *(task for agent in group.agents for task in agent._tasks)):
            task.cancel()
        for agent in group.agents:
            await agent.apply(1, CloseAgent())
