"""A real coordinator, agents and ranks repeat a step after a kill or a lost node."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from safetensors.numpy import load_file

from keepstep.protocol.reasons import EventReason
from keepstep.snapshot.checkpoint_format import rank_file
from keepstep.snapshot.slots import iter_headers
from tests.workers.local_agents import local_spec
from tests.workers.replication.ports import flip
from workers.agent.actor import Agent
from workers.contract.group_spec import Assignment
from workers.contract.messages import NodePlace
from workers.contract.secrets import Secrets
from workers.policy.model.group import Group

if TYPE_CHECKING:
    from tests.workers import local_group

pytestmark = pytest.mark.slow
WAIT_S = 90.0
LARGE = {"SIZE": "2500000"}  # it needs rounds and parity

# Step n adds n to the weights. Ranks wait at the step in the file "until".
SCRIPT = """
import os, time
import numpy as np
import keepstep
run = keepstep.start()
weights = run.restore(state=np.zeros(int(os.environ.get("SIZE", 100)))).state
rate = run.steps
while run.steps < 10**6:
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.01)
    rate += 1
    run.step(state=(weights := weights + rate))
"""


class Job:
    def __init__(self, local: local_group.Group, until: Path) -> None:
        self.local, self._until = local, until

    @property
    def group(self) -> Group:
        return self.local.coordinator.group

    @property
    def agents(self) -> list[Agent]:
        return [self.local.actors[index].agent for index in self.group.spec.active_indexes if index in self.local.actors]

    async def until(self, holds: Callable[[], Any]) -> None:
        await self.local.until(holds, WAIT_S)

    def allow(self, step: int) -> None:
        self._until.write_text(str(step))

    async def protect(self, step: int) -> None:
        """Return once ``step`` is safe and reported. A step that ends during the round of another gets no round."""

        def is_safe() -> bool:
            nodes, found = len(self.group.spec.nodes), [a.snapshots.redundancy.safe_steps() for a in self.agents if a.ranks.living]
            return [safe.on_peers if nodes > 1 else safe.in_memory for safe in found] == [step] * nodes

        self.allow(step)
        await self.until(lambda: is_safe() and all(rank.step == step for rank in self.group.ranks))

    async def train(self, step: int) -> None:
        """Return once ``step`` is safe and reported, and the recovery is over."""
        await self.protect(step)
        # A late report looks like a clock that is behind, so the coordinator may date the step a little into the future.
        await self.until(lambda: self.group.generation.has_progressed)

    async def restored(self, after: int) -> int | None:
        await self.until(lambda: sum(r.generation > after and bool(r.restored_at) for r in self.group.ranks) == self.group.spec.world_size)
        return self.group.ranks[0].restored

    async def kill(self) -> int | None:
        """Return the restored step. The new ranks wait before their first step."""
        self.allow(0)
        os.kill(self.agents[0].ranks.pids()[0], signal.SIGKILL)
        return await self.restored(self.group.generation.number)

    async def replace(self, position: int) -> int | None:
        self.allow(0)
        generation, index = self.group.generation.number, self.group.membership.next_index
        await self.local.lose_nodes(self.group.spec.nodes[position])
        await self.until(lambda: self.group.membership.lost)
        await self.local.coordinator.assign(Assignment((NodePlace(index, f"n{index}"),)), Secrets(), 1)
        return await self.restored(generation)

    def outcomes(self) -> list[tuple[Any, ...]]:
        """Return (resumed step, lost steps, verification) of each incident."""
        return [(i.resumed_step, i.lost_steps, i.verification) for i in self.group.history.incidents]

    def events(self, reason: EventReason) -> str:
        return "\n".join(event.message for event in self.group.event_log.events if event.reason == reason)

    def saved_weights(self) -> dict[int, float]:
        files = {c.step: load_file(f"{c.url}/{rank_file(0)}") for c in self.group.inventory.checkpoints}
        return {step: array[0] for step, arrays in files.items() for array in arrays.values() if array.size == 100}


RunScenario = Callable[..., None]


@pytest.fixture
def run_scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunScenario:
    """Return a function that trains until the third snapshot, and then runs a scenario."""
    from tests.workers.local_group import coordinated

    async def main(scenario: Callable[[Job], Awaitable[None]], nodes: int = 1, **changes: Any) -> None:
        (until := tmp_path / "work" / "until").parent.mkdir()
        until.touch()
        async with coordinated(local_spec(tmp_path, nodes, **changes), monkeypatch, SCRIPT) as local:
            job = Job(local, until)
            for count in (1, 2, 3):
                await job.train(count * changes.get("snapshot_every_steps", 1))
            await scenario(job)

    return lambda *args, **changes: asyncio.run(main(*args, **changes))


def test_only_the_first_recovery_repeats_a_step_and_no_checkpoint_is_missed(run_scenario: RunScenario) -> None:
    async def scenario(job: Job) -> None:
        assert await job.kill() == 2
        job.local.kill_coordinator()
        job.local.start_coordinator()
        await job.until(lambda: job.group.ranks)
        await job.protect(3)
        await job.train(4)
        await job.train(5)
        await job.until(lambda: job.group.inventory.checkpoints)
        assert await job.kill() == 5
        await job.train(6)
        assert job.outcomes() == [(2, 1, "exact"), (5, 0, "unverified")]
        assert "Repeated 1 step; the checked step matched" in job.events(EventReason.RECOVERED)
        assert job.saved_weights() == {4: 10}

    run_scenario(scenario, 2, every_steps=4)


@pytest.mark.exhaustive
@pytest.mark.parametrize("env", [{}, pytest.param(LARGE, marks=pytest.mark.exhaustive)], ids=["small", "large"])
def test_a_replacement_goes_back_and_the_other_nodes_compare(run_scenario: RunScenario, env: dict[str, str]) -> None:
    async def scenario(job: Job) -> None:
        assert await job.replace(1) == 2
        await job.protect(3)
        await job.train(4)
        await job.train(5)
        assert job.outcomes() == [(2, 1, "exact")]
        assert job.group.resumes[-1].verification_detail.endswith("(on 1 of 2 ranks)")

    run_scenario(scenario, 2, env=env)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("damaged", "restored"), [(2, 3), (3, 2)])
def test_a_damaged_snapshot_does_not_cost_the_other_one(run_scenario: RunScenario, damaged: int, restored: int) -> None:
    async def scenario(job: Job) -> None:
        flip(next(path for *_, path, header in iter_headers(job.agents[0].context.shm, [0]) if header.step == damaged), 10**7)
        assert await job.kill() == restored
        await job.train(4)
        assert job.outcomes()[0][:2] == (restored, 3 - restored)

    run_scenario(scenario, env=LARGE)
