"""A real coordinator, agent, ranks and copy holder: a job on one node loses that node before any checkpoint exists."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from keepstep.snapshot.formats.checkpoint_format import rank_file
from tests.workers.local_agents import led_spec
from workers.contract.messages import Grant, GroupReport, NodePlace, NodeReport, Outcome

if TYPE_CHECKING:
    from tests.workers.local_group import Group

pytestmark = pytest.mark.exhaustive
WAIT_S = 90.0

# A rank finishes no step unless its whole state is right, and waits at the step in the file "until".
PLAIN = """
import time
import numpy as np
import keepstep
run = keepstep.start()
first = np.random.default_rng(run.rank).integers(0, 2**20, 200_000).astype(float)
weights = run.restore(state=first).state
while True:
    assert (weights == first + run.steps).all()
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    run.step(state=(weights := weights + 1))
"""
LARGE_DDP = """
import time
import torch
import keepstep
run = keepstep.start()
layers = torch.nn.ParameterList(torch.arange(2.0**20) for _ in range(10))
model, optimizer = torch.nn.parallel.DistributedDataParallel(layers), torch.optim.SGD(layers.parameters(), lr=1.0)
run.restore(model=model, optimizer=optimizer)
while True:
    for layer in layers:
        assert torch.equal(layer, torch.arange(2.0**20) + run.steps)
        layer.grad = -torch.ones_like(layer)
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    torch.distributed.barrier()
    optimizer.step()
    run.step()
"""


class Job:
    """It trains only when the test says so, and the test stands in for the server."""

    def __init__(self, group: Group) -> None:
        self.group, self.step, self.last_grant = group, 0, Grant()

    @property
    def report(self) -> GroupReport:
        coordinator = self.group.coordinator
        return coordinator.core.report(coordinator._observation(), coordinator.clock.now())

    @property
    def nodes(self) -> NodeReport:
        return self.report.nodes or NodeReport(frozenset(), 0)

    @property
    def copied_step(self) -> int | None:
        return next((rank.safe.on_peers for rank in self.report.ranks if rank.safe), None)

    async def grant(self, **changes: Any) -> None:
        self.last_grant = replace(self.last_grant, **changes)
        await self.group.coordinator.grant(self.last_grant, 1)

    async def train(self, is_copied: bool = True) -> None:
        self.step += 1
        Path(self.group.spec.storage_url, "work/until").write_text(str(self.step))  # noqa: ASYNC240
        await self.group.until(lambda: (self.copied_step if is_copied else self.report.step) == self.step, WAIT_S)

    async def appoint(self) -> None:
        await self.group.until(lambda: self.nodes.copy_bytes, WAIT_S)
        await self.grant(copy_holder=NodePlace(self.nodes.next_index, "other"))
        await self.group.until(lambda: self.copied_step == self.step, WAIT_S)

    async def lose_node(self) -> None:
        await self.group.lose_nodes(*self.group.spec.nodes)
        await self.group.until(lambda: self.nodes.needs_copy and self.nodes.wanted == 1)

    async def replace_node(self) -> None:
        await self.grant(nodes=(NodePlace(self.nodes.next_index, "other"),))
        await self.train(is_copied=False)
        await self.group.until(lambda: self.report.incidents[-1].recovered_at and self.report.incidents[-1].verification, WAIT_S)


@contextlib.asynccontextmanager
async def copied(folder: Path, patch: pytest.MonkeyPatch, script: str = PLAIN, **changes: Any) -> AsyncIterator[Job]:
    """Yield a job whose holder, node 1, has step 1. On several nodes, it has no holder."""
    from tests.workers.local_group import coordinated  # imports Ray

    patch.setattr("workers.policy.snapshots.copy_holders.TRAINED_S", 0.0)
    patch.setattr("workers.policy.recovery.last_copy.GRANT_S", 0.0)
    patch.setattr("workers.replication.copy_sender.LONG_STEP_S", 0.01)
    patch.setattr("workers.agent.copy_holder.FULL_PERCENT", 101.0)
    async with coordinated(led_spec(folder, deadlock_s=WAIT_S, **changes), patch, script) as group:
        job = Job(group)
        await job.train(is_copied=False)
        if len(group.spec.nodes) == 1:
            await job.appoint()
        yield job


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"script": LARGE_DDP, "framework": "pytorch", "strategy": "ddp", "processes_per_node": 2},
    ],
    ids=["one process", "large DDP"],
)
def test_a_lost_node_costs_no_copied_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any]) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, **changes) as job:
            await job.train()
            await job.train()
            assert job.nodes.held == {0}
            assert job.nodes.copy_bytes < 90 << 20  # replicas count once
            await job.lose_node()
            await job.replace_node()
            (incident,) = job.report.incidents
            assert (incident.restored_from, incident.lost_steps, incident.verification) == (Source.PEER, 0, Verification.EXACT)
            await job.group.until(lambda: not job.group.holders[1].agent.shm.exists())
            assert job.nodes.copy_bytes == 0
            await job.grant(copy_holder=None)
            await job.appoint()

    asyncio.run(scenario())


@pytest.mark.parametrize("why", ["suspended", *(why for why in ("withdrawn", "full", "late"))])
def test_the_last_copy_becomes_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, processes_per_node=2, replace_s=1.0 if why == "late" else 600.0) as job:
            await job.group.lose_nodes(*job.group.spec.nodes)
            if why == "suspended":
                await job.group.until(lambda: job.nodes.needs_copy)
                await job.group.coordinator.end(1.0, True, 1, will_resume=True)
            elif why == "withdrawn":
                await job.grant(copy_holder=None)
            elif why == "full":
                monkeypatch.setattr("workers.agent.copy_holder.FULL_PERCENT", 0.0)
            outcome = await job.group.until(lambda: job.report.outcome)
            assert (outcome, job.report.unsaved) == (Outcome.STOPPED if why == "suspended" else Outcome.LOST, None)
            saved = max(load_file(Path(job.report.checkpoints[0].url, rank_file(1))).values(), key=np.size)
            assert (saved == np.random.default_rng(1).integers(0, 2**20, 200_000) + 1).all()

    asyncio.run(scenario())
