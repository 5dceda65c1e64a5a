"""A real coordinator, agents and ranks with shards of 20 MB lose nodes before any checkpoint exists."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.snapshot.checkpoint_format import rank_file
from keepstep.snapshot.slots import iter_headers
from tests.workers.local_agents import local_spec
from tests.workers.replication.ports import flip
from workers.agent.actor import Agent
from workers.checkpoint.catalog import verify_checkpoint
from workers.contract.group_spec import Assignment, EndOrder
from workers.contract.messages import NodePlace
from workers.contract.secrets import Secrets
from workers.policy.model.states import Ended
from workers.replication.parity_file import list_held_parity
from workers.replication.sources import list_copies

if TYPE_CHECKING:
    from tests.workers.local_group import Group

pytestmark = pytest.mark.slow
WAIT_S = 90.0

# Each step adds 1 to random integers. A rank finishes no step unless its whole shard is right, and waits at the step in the file "until".
PLAIN = """
import time
import numpy as np
import keepstep
run = keepstep.start()
first = np.random.default_rng(run.rank).integers(0, 2**20, 2_500_000)
weights = run.restore(state=first).state
while True:
    assert (weights == first + run.steps).all()
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    run.step(state=(weights := weights + 1))
"""
FULLY_SHARD = """
import os, time
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
import keepstep
run = keepstep.start()
torch.manual_seed(0)
model = torch.nn.Module()
model.weights = torch.nn.Parameter(torch.randint(0, 2**20, (int(os.environ["ROWS"]), 1024)).float())
fully_shard(model, mesh=init_device_mesh("cpu", (run.world_size,)))
first = model.weights.to_local().detach().clone()
model.weights.grad = -torch.ones_like(model.weights)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
run.restore(model=model, optimizer=optimizer, elastic=True)
while True:
    assert torch.equal(model.weights.to_local(), first + run.steps)
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    dist.barrier()
    optimizer.step()
    run.step()
"""


class Job:
    """It trains only when the test says so. So the machine's load does not decide how far parity lags behind."""

    def __init__(self, group: Group, until: Path) -> None:
        self.group, self._until, self.step = group, until, 0

    @property
    def agents(self) -> list[Agent]:
        return [self.group.actors[index].agent for index in self.group.coordinator.group.spec.active_indexes if index in self.group.actors]

    def events(self, reason: EventReason) -> str:
        return "\n".join(event.message for event in self.group.coordinator.group.event_log.events if event.reason == reason)

    async def train(self) -> None:
        """Finish one more step, and wait until it is safe."""
        self.step += 1
        self._until.write_text(str(self.step))
        await self.safe()

    async def safe(self) -> None:
        def is_safe() -> bool:
            nodes, found = (
                len(self.group.coordinator.group.spec.nodes),
                [a.snapshots.redundancy.safe_steps() for a in self.agents if a.ranks.living],
            )
            return [safe.on_peers if nodes > 1 else safe.in_memory for safe in found] == [self.step] * nodes

        await self.group.until(is_safe, WAIT_S)

    async def lose(self, *positions: int, replaced: bool = True) -> tuple[Source, int | None]:
        """Lose nodes at once. Return the newest state that the ranks get."""
        coordinator = self.group.coordinator
        generation, lineup = coordinator.group.generation.number, coordinator.group.spec.nodes
        await self.group.lose_nodes(*(lineup[at] for at in positions))
        if replaced:
            await self.group.until(lambda: len(coordinator.group.membership.lost) == len(positions))  # or it would give the new nodes back
            first = coordinator.group.membership.next_index
            await coordinator.assign(
                Assignment(tuple(NodePlace(index, f"n{index}") for index in range(first, first + len(positions)))), Secrets(), 1
            )
        return await self.restored(generation)

    async def restored(self, after: int) -> tuple[Source, int | None]:
        def is_back() -> bool:
            ranks = [r for agent in self.agents for r in agent.ranks.reports() if r.generation > after and r.restored_at and not r.ended_at]
            return len(ranks) == self.group.coordinator.group.spec.world_size

        await self.group.until(is_back, WAIT_S)
        restore = self.group.coordinator.group.restore
        assert restore is not None
        return restore.source, restore.step


def run_after_two_steps(
    folder: Path, patch: pytest.MonkeyPatch, script: str, nodes: int, scenario: Callable[[Job], Awaitable[None]], **limits: Any
) -> None:
    from tests.workers.local_group import coordinated

    async def main() -> None:
        torch = {"framework": "pytorch", "strategy": "ddp", "env": {"ROWS": str(5000 * nodes)}} if script is FULLY_SHARD else {}
        spec = local_spec(folder, nodes, verification="skip", **torch | limits)
        (until := folder / "work" / "until").parent.mkdir()
        until.touch()
        async with coordinated(spec, patch, script) as group:
            job = Job(group, until)
            await job.train()
            await job.train()
            await scenario(job)
            assert group.coordinator.group.inventory.checkpoints == () or isinstance(group.coordinator.group.state, Ended)
            assert all(incident.cause != "exception" for incident in group.coordinator.group.history.incidents)

    asyncio.run(main())


@pytest.mark.exhaustive
@pytest.mark.parametrize(("script", "nodes"), [(PLAIN, 3), (FULLY_SHARD, 2)], ids=["parity", "mirror of fully_shard"])
def test_lost_nodes_come_back_one_after_the_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, nodes: int) -> None:
    async def scenario(job: Job) -> None:
        assert await job.lose(0) == (Source.PEER, 2)
        await job.safe()  # the new node protects the restored step
        generation = job.group.coordinator.group.generation.number
        await job.group.kill_agent(job.agents[0].context.index)
        assert await job.restored(generation) == (Source.MEMORY, 2)
        assert await job.lose(1) == (Source.PEER, 2)
        await job.train()

    run_after_two_steps(tmp_path, monkeypatch, script, nodes, scenario)


@pytest.mark.parametrize("suspended", [True, pytest.param(False, marks=pytest.mark.exhaustive)], ids=["suspended", "no replacement comes"])
def test_survivors_save_the_share_of_a_lost_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suspended: bool) -> None:
    async def scenario(job: Job) -> None:
        coordinator, stand_in = job.group.coordinator, job.agents[0]
        await job.group.lose_nodes(coordinator.group.spec.nodes[1])
        await job.group.until(lambda: coordinator.group.membership.lost)
        if suspended:
            await coordinator.assign(Assignment(end=EndOrder(0.0, save=True)), Secrets(), 1)
        await job.group.until(lambda: isinstance(coordinator.group.state, Ended), WAIT_S)
        assert coordinator.group.ending.unsaved is None
        (saved,) = coordinator.group.inventory.checkpoints
        assert (saved.step, verify_checkpoint(saved.url)) == (2, None)
        for rank in range(3):
            (weights,) = (array for array in load_file(f"{saved.url}/{rank_file(rank)}").values() if array.size == 2_500_000)
            assert (weights == np.random.default_rng(rank).integers(0, 2**20, 2_500_000) + 2).all()
        assert [(rank, header.step) for rank, *_, header in iter_headers(stand_in.context.shm, range(3))] == [
            (0, 2),
            (1, 2),
        ]  # no more than before

    run_after_two_steps(tmp_path, monkeypatch, PLAIN, 3, scenario, replace_s=900.0 if suspended else 0.0)


@pytest.mark.exhaustive
def test_four_nodes_survive_one_loss_after_the_other_but_not_two_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(job: Job) -> None:
        assert await job.lose(2) == (Source.PEER, 2)
        await job.train()
        for agent in job.agents:
            state = next(header.end for *_, header in iter_headers(agent.context.shm, agent.context.training_ranks))
            assert sum(path.stat().st_blocks * 512 for path in agent.context.shm.rglob("*") if path.is_file()) < 3 * state

        generation, damaged = job.group.coordinator.group.generation.number, job.agents[1]
        flip(next(path for *_, path, header in iter_headers(damaged.context.shm, [1]) if header.step == job.step), 10**7)
        os.kill(damaged.ranks.pids()[1], signal.SIGKILL)
        assert await job.restored(generation) == (Source.PEER, 3)
        await job.train()

        assert await job.lose(0, 3) == (Source.NONE, 0)
        assert "Two nodes that back each other up were lost" in job.events(EventReason.STATE_UNUSABLE)

    run_after_two_steps(tmp_path, monkeypatch, FULLY_SHARD, 4, scenario, network_s=3600.0)  # no link breaks, as in the built-in cluster


@pytest.mark.exhaustive
def test_four_nodes_shrink_to_one_and_leave_nothing_of_earlier_sizes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(job: Job) -> None:
        for position in (1, 0, 1):
            assert await job.lose(position, replaced=False) == (Source.PEER, job.step)
            assert sizes(job) == {len(job.agents) + 1}  # the restored step stays protected
            await job.train()
            await job.group.until(
                lambda: sizes(job) == {len(job.agents)} - {1} and not any(list_copies(agent.context.shm) for agent in job.agents)
            )

    def sizes(job: Job) -> set[int]:
        return {held.world_size for agent in job.agents for held in list_held_parity(agent.context.shm)}

    run_after_two_steps(tmp_path, monkeypatch, FULLY_SHARD, 4, scenario, min_nodes=1, shrink_s=0.0)
