"""Rounds between real agents, whose real ranks take a step only when the test allows it."""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from keepstep.protocol.node_files import RoundFiles, RoundVerdict
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from keepstep.snapshot.slots import SectionKind, list_snapshots
from keepstep.state.tree import StateError
from keepstep.system import resource_limits
from tests.keepstep.local_runs import flip_in_slot
from tests.workers.local_agents import LocalAgents, led, local_spec
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FailureClass, SafeSteps
from workers.replication import round_rules, rounds
from workers.replication.parity_file import list_held_parity
from workers.replication.peer_port import PeerChannel
from workers.replication.round_rules import RoundRequest, RoundResponse
from workers.system.network import STATE_INTERFACE

pytestmark = pytest.mark.exhaustive

SCRIPT = """
import os, time
import numpy as np
import keepstep
run = keepstep.start()
size = {sizes}[run.rank]
state = run.restore(state={{"w": np.zeros(size)}}).state
while True:
    while not os.path.exists(f"{gate}/{{run.steps + 1}}") or os.path.exists(f"{gate}/hold-{{run.rank}}"):
        time.sleep(0.002)
    state = {{"w": state["w"] + 1}}
    run.step(state=state)
"""
SMALL, LARGE = 100, 600_000


class Job:
    def __init__(self, group: LocalAgents, gate: Path) -> None:
        self.group, self.agents, self._gate, self.step = group, group.agents, gate, 0

    async def train(self, steps: int = 1) -> None:
        for self.step in range(self.step + 1, self.step + steps + 1):  # noqa: B020
            (self._gate / str(self.step)).touch()
        await self.until(lambda: self.group.steps() == self.step)

    async def until(self, holds: Callable[[], object]) -> None:
        await self.group.until(holds, checkpointing=False)

    async def wait_for_safe_steps(self, in_memory: int, on_peers: int) -> None:
        await self.until(lambda: {agent.status().ranks[0].safe for agent in self.agents} == {SafeSteps(self.step, in_memory, on_peers)})

    async def train_until_safe(self, protected: bool = True) -> None:
        """Take the steps up to the next one that a round wants."""
        files = [RoundFiles(agent.context.shm) for agent in self.agents]
        await self.until(lambda: all((each.verdict() or RoundVerdict()).next > self.step for each in files))
        await self.train((files[0].verdict() or RoundVerdict()).next - self.step)
        await self.until(lambda: all((each.verdict() or RoundVerdict()).safe == self.step for each in files))
        await self.wait_for_safe_steps(self.step, self.step if protected else 0)

    def snapshot_steps(self) -> list[set[int]]:
        return [
            {h.step for h in list_snapshots(agent.context.shm, agent.context.training_ranks, verify=True) if h.valid}
            for agent in self.agents
        ]

    def warnings(self) -> list[str]:
        return [text for agent in self.agents for _, reason, text in agent.status().notes if reason is EventReason.SNAPSHOTS_DEGRADED]


def run(tmp_path: Path, sizes: list[int], test: Callable[[Job], Awaitable[None]]) -> None:
    async def main() -> None:
        async with led(local_spec(tmp_path, nodes=len(sizes)), SCRIPT.format(sizes=sizes, gate=tmp_path)) as group:
            await group.launch()
            await test(Job(group, tmp_path))

    asyncio.run(main())


def test_every_step_becomes_safe_and_training_never_waits_for_a_stalled_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The tree is a chain, and the ranks differ in size."""
    monkeypatch.setattr(round_rules, "FAN_OUT", 1)
    monkeypatch.setattr(rounds, "HOLD_S", 0.2)

    async def test(job: Job) -> None:
        (tmp_path / "hold-2").touch()
        (tmp_path / "1").touch()
        await job.until(lambda: job.snapshot_steps() == [{1}, {1}, set()])
        (tmp_path / "hold-2").unlink()
        await job.train()
        await job.until(lambda: all(RoundFiles(agent.context.shm).verdict() for agent in job.agents))
        await job.train()
        await job.train_until_safe()
        for step in range(job.step + 1, job.step + 4):
            await job.train_until_safe()
            assert job.step == step

        safe, stalled = job.step, job.agents[1].snapshots.redundancy.rounds
        assert stalled is not None
        with stalled._protecting:
            await job.train(20)
            await job.wait_for_safe_steps(safe + 1, safe)
            assert job.snapshot_steps() == [{safe, safe + 1}] * 3
            assert all(safe in {held.step for held in list_held_parity(agent.context.shm)} for agent in job.agents)
        await job.wait_for_safe_steps(safe + 1, safe + 1)
        await job.train_until_safe()

        await job.group.launch(RestoreOrder(Source.MEMORY, job.step))
        assert all(RoundFiles(agent.context.shm).verdict() for agent in job.agents)  # before a rank can overwrite the restored step
        await job.until(
            lambda: all(a.snapshots.redundancy.rounds and a.snapshots.redundancy.safe_steps().on_peers == job.step for a in job.agents)
        )
        with contextlib.closing(await asyncio.to_thread(PeerChannel.open, job.agents[1].parts.peer_server.address)) as channel:
            channel.send(RoundRequest(0, 10**6, RoundVerdict(99, 99, 100)))
            with pytest.raises(StateError, match="generation 0 is out of date"):
                await asyncio.to_thread(channel.receive, RoundResponse)
        await job.train_until_safe()
        assert job.warnings() == []

        safe = job.step
        job.agents[2].snapshots.redundancy.end()
        await job.train(5)
        assert all(safe in steps for steps in job.snapshot_steps())

    run(tmp_path, [SMALL, SMALL, LARGE], test)


def test_without_room_for_parity_steps_become_safe_without_it_and_the_user_hears_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agents see room for a second slot or for parity, but not for both."""
    monkeypatch.setattr(rounds, "RETRY_PARITY_S", 0.01)
    (tmp_path / "meminfo").write_text(f"MemAvailable: {int(2.5 * LARGE * 8) // 1024} kB")
    monkeypatch.setattr(resource_limits, "MEMINFO", tmp_path / "meminfo")

    async def test(job: Job) -> None:
        for _ in range(3):
            await job.train_until_safe(protected=False)
        (warning,) = job.warnings()
        assert "losing a node may cost all steps since the last checkpoint" in warning
        assert "a node lacks 4 MiB of memory for it. Enlarge shared memory" in warning
        assert [list_held_parity(agent.context.shm) for agent in job.agents] == [(), ()]

    run(tmp_path, [LARGE, LARGE], test)


def test_a_damaged_snapshot_does_not_hide_a_later_loss_of_parity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "RETRY_PARITY_S", 0.01)
    monkeypatch.setattr(rounds, "HOLD_S", 0.2)

    async def test(job: Job) -> None:
        for _ in range(3):
            await job.train_until_safe()
        verifier = job.agents[1].snapshots.redundancy.rounds
        assert verifier is not None
        with verifier._protecting:
            await job.train()
            await job.wait_for_safe_steps(job.step, job.step - 1)
            flip_in_slot(job.agents[0].context.shm, 0, job.step, SectionKind.OWN, 0)
        await job.until(job.warnings)
        await job.train_until_safe()

        monkeypatch.setattr(round_rules, "STALL_S", 0)
        with verifier._protecting:
            await job.train_until_safe(protected=False)
        await job.until(lambda: len(job.warnings()) == 2)
        assert "Check the network" in job.warnings()[1]

    run(tmp_path, [LARGE, LARGE], test)


def test_no_step_is_reported_on_peers_while_the_only_parity_is_overwritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ranks take a snapshot at each step, but their agents act as with the automatic interval."""
    monkeypatch.setattr(round_rules, "SPARE_COPY_BYTES", LARGE)
    monkeypatch.setattr(rounds, "writes_parity_in_place", lambda stripes, size, _: round_rules.writes_parity_in_place(stripes, size, True))

    async def test(job: Job) -> None:
        for _ in range(3):
            await job.train_until_safe()
        with job.agents[0].snapshots._parity._reserving, job.agents[1].snapshots._parity._reserving:
            await job.train()
            await job.wait_for_safe_steps(job.step, 0)
        await job.wait_for_safe_steps(job.step, job.step)
        assert [len(list(agent.context.shm.glob("parity*"))) for agent in job.agents] == [1, 1]

    run(tmp_path, [LARGE, LARGE], test)


def test_parity_travels_over_the_interface_that_the_node_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entries = [SimpleNamespace(family=socket.AF_INET6, address="fe80::1%ib0"), SimpleNamespace(family=socket.AF_INET, address="127.0.0.7")]
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"ib0": entries})
    monkeypatch.setenv(STATE_INTERFACE, "ib0")

    async def test(job: Job) -> None:
        await job.train()
        await job.wait_for_safe_steps(1, 1)
        assert {agent.status().peer_address.host for agent in job.agents} == {"127.0.0.7"}

    run(tmp_path, [SMALL, SMALL], test)


async def test_a_node_without_the_named_interface_starts_no_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(STATE_INTERFACE, "missing0")
    async with led(local_spec(tmp_path)) as group:
        (agent,) = group.agents
        await agent.parts.setup.run()
        assert not agent.parts.launcher.is_alive
        assert f"{STATE_INTERFACE} names missing0" in str(agent.status().problem)
        assert agent.status().problem_kind is FailureClass.INFRASTRUCTURE
