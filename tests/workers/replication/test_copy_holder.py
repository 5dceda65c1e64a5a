"""A real coordinator, agent, ranks and copy holder: a job on one node loses that node before any checkpoint exists."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from keepstep.snapshot.formats.checkpoint_format import rank_file
from keepstep.snapshot.writing.admission import count_fitting_slots
from tests.workers.local_agents import led_spec
from workers.contract.messages import Grant, GroupReport, NodePlace, NodeReport, Outcome
from workers.replication.copy_store import CopyStore
from workers.storage.owner import OWNER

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


def fill_memory(*_: object) -> None:
    raise OSError("No space left on device")


def test_a_copy_that_the_replacement_cannot_fetch_is_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch) as job:
            await job.lose_node()
            monkeypatch.setattr("workers.replication.fetcher.SnapshotFetcher._make_room", fill_memory)
            await job.grant(nodes=(NodePlace(job.nodes.next_index, "other"),))
            outcome = await job.group.until(lambda: job.report.outcome, WAIT_S)
            assert (outcome, job.report.unsaved, job.report.checkpoints[0].step) == (Outcome.LOST, None, 1)

    asyncio.run(scenario())


def test_a_copy_that_can_be_neither_fetched_nor_saved_is_fetched_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch) as job:
            holder: Any = job.group.holders[1].agent
            holder.spec = replace(holder.spec, storage_url=str(tmp_path / "unmounted"))
            monkeypatch.setattr("workers.policy.recovery.last_copy.REFETCH_S", 0.5)
            await job.lose_node()
            with monkeypatch.context() as broken:
                broken.setattr("workers.replication.fetcher.SnapshotFetcher._make_room", fill_memory)
                await job.grant(nodes=(NodePlace(job.nodes.next_index, "other"),))
                await job.group.until(lambda: job.report.generation >= 2, WAIT_S)
            await job.train(is_copied=False)
            assert (job.report.restored_from, job.report.resumed_step, job.report.outcome) == (Source.PEER, 1, None)

    asyncio.run(scenario())


def test_the_last_copy_waits_for_storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, replace_s=1.0) as job:
            away = (tmp_path / OWNER).rename(tmp_path / "unmounted")
            await job.group.lose_nodes(*job.group.spec.nodes)
            await job.group.until(lambda: "not saved yet" in job.report.message or job.report.outcome)
            assert job.report.outcome is None
            away.rename(tmp_path / OWNER)
            await job.group.until(lambda: job.report.outcome)
            assert (job.report.unsaved, job.report.checkpoints[0].step) == (None, 1)

    asyncio.run(scenario())


@pytest.mark.parametrize("full_percent", [101.0, 0.0], ids=["late", "full"])
def test_a_job_whose_holder_lacks_storage_takes_a_late_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full_percent: float) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, replace_s=2.0) as job:
            holder: Any = job.group.holders[1].agent
            holder.spec = replace(holder.spec, storage_url=str(tmp_path / "unmounted"))
            holder._shares = holder._make_share_writer()
            await job.lose_node()
            monkeypatch.setattr("workers.agent.copy_holder.FULL_PERCENT", full_percent)
            await job.group.until(lambda: "not saved yet" in job.report.message)
            assert job.nodes.wanted == 1
            await job.replace_node()
            assert (job.report.restored_from, job.report.resumed_step, job.report.waits_for_storage) == (Source.PEER, 1, False)

    asyncio.run(scenario())


def test_a_copy_gives_way_to_the_snapshots_of_another_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch) as job:
            await job.train()
            holder: Any = job.group.holders[1].agent

            def measure(_: Path) -> SimpleNamespace:
                used = 1_600_000 * len(holder.store.list_steps())
                return SimpleNamespace(total=4_000_000, used=used, free=4_000_000 - used)

            monkeypatch.setattr(shutil, "disk_usage", measure)
            monkeypatch.setattr("keepstep.snapshot.writing.memory_reclaim.WAIT_S", WAIT_S)
            assert await asyncio.to_thread(count_fitting_slots, tmp_path, 200_000, 1) == 3
            assert holder.store.list_steps() == [1, 2]
            assert await asyncio.to_thread(count_fitting_slots, tmp_path, 1_000_000, 1) == 3
            assert (job.copied_step, job.nodes.failed_holders, job.report.incidents) == (0, {"other"}, ())

    asyncio.run(scenario())


def test_the_last_copy_outlives_its_agent_and_the_coordinator(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch) as job:
            await job.lose_node()
            job.group.kill_holder(1)
            await job.group.until(lambda: not job.group.holders[1].died)
            job.group.kill()
            job.group.coordinator.agents.closed = True
            job.group.lead()
            await job.group.until(lambda: job.nodes.needs_copy)
            await job.replace_node()
            assert (job.report.restored_from, job.report.resumed_step) == (Source.PEER, 1)

    asyncio.run(scenario())


def test_holders_come_and_go_and_a_frozen_one_delays_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch) as job:
            await job.grant(copy_holder=None)
            await job.group.until(lambda: job.copied_step == 0 and not job.group.holders[1].agent.shm.exists())
            await job.appoint()
            job.group.kill_holder(2)
            await job.train()
            assert (job.report.generation, job.report.incidents) == (0, ())
            monkeypatch.setattr("workers.policy.snapshots.copy_holders.SILENT_S", 1e6)
            job.group.holders[2].answers.clear()
            os.kill(job.group.actors[0].agent.ranks.pids()[0], signal.SIGKILL)
            await job.train(is_copied=False)
            assert (job.report.restored_from, len(job.report.incidents)) == (Source.MEMORY, 1)
            await job.group.until(lambda: job.copied_step == 0)
            await job.group.coordinator.end(0.0, True, 1)
            await job.group.until(lambda: job.report.outcome)
            assert await asyncio.wait_for(job.group.coordinator.close(1), 30)

    asyncio.run(scenario())


def test_a_single_process_that_outruns_its_copy_gets_rounds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch) as job:
            monkeypatch.setattr("workers.replication.copy_sender.ASIDE_BYTES", 0)
            monkeypatch.setattr("workers.replication.copy_sender.TRIES", 1000)
            holder: Any = job.group.holders[1].agent
            agent = job.group.actors[0].agent

            def lag_three_steps() -> None:
                step = agent.ranks.finished_step() + 3
                while agent.ranks.living and agent.ranks.finished_step() < step:
                    time.sleep(0.005)

            CopyStore(holder.shm, lag_three_steps, lambda: None).serve(holder.port)
            (tmp_path / "work/until").write_text(str(10**9))
            await job.group.until(lambda: (job.copied_step or 0) > 1, WAIT_S)
            assert agent.snapshots.redundancy.rounds is not None

    asyncio.run(scenario())


def test_a_drain_loses_no_step_and_ends_the_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, PLAIN + "    time.sleep(0.05)") as job:
            (tmp_path / "work/until").write_text(str(10**9))
            await job.grant(nodes=(NodePlace(2, "other"),), draining=frozenset({0}))
            await job.group.until(lambda: job.nodes.held == {2} and not job.group.holders[1].agent.shm.exists(), WAIT_S)
            assert any("from peer; 0 steps lost" in event.message for event in job.report.events)
            assert "StateUnusable" not in [event.reason for event in job.report.events]

    asyncio.run(scenario())


def test_a_copy_has_the_earlier_stages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = """
import time
import numpy as np
import keepstep
run = keepstep.start()
early = run.restore(state=np.zeros(9)).state
while run.steps < 1:
    run.step(state=(early := early + 7))
late = run.restore(state=np.zeros(5)).state
while True:
    assert (early == 7).all() and (late == run.steps).all()
    while run.steps + 1 >= int(open("until").read() or 0):
        time.sleep(0.02)
    run.step(state=(late := late + 1))
"""

    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, script) as job:
            await job.train()
            await job.train()
            await job.lose_node()
            await job.replace_node()
            assert [(one.restored_from, one.lost_steps) for one in job.report.incidents] == [(Source.PEER, 0)]

    asyncio.run(scenario())


def test_an_elastic_job_has_a_copy_while_it_is_on_one_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = LARGE_DDP.replace("2.0**20", "9.0").replace("=optimizer)", "=optimizer, elastic=True)") + "    time.sleep(0.05)"
    changes: dict[str, Any] = {"framework": "pytorch", "strategy": "ddp", "nodes": 2, "min_nodes": 1, "shrink_s": 0.0}

    async def scenario() -> None:
        async with copied(tmp_path, monkeypatch, script, **changes) as job:
            await job.group.lose_nodes(job.group.spec.nodes[1])
            await job.train(is_copied=False)
            await job.appoint()
            (tmp_path / "work/until").write_text(str(10**9))
            await job.grant(nodes=(NodePlace(3, "other"),))
            await job.group.until(lambda: job.nodes.lineup == {0, 3} and job.group.coordinator.group.generation.has_progressed, WAIT_S)
            await job.group.until(lambda: not job.group.holders[2].agent.shm.exists())
            assert (job.nodes.copy_bytes, len(job.report.incidents)) == (0, 1)
            assert "StateUnusable" not in [event.reason for event in job.report.events]

    asyncio.run(scenario())
