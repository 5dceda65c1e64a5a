"""The agent: the Ray actor on one node of a group. It manages that node's launcher, ranks, logs, snapshots and status pages.

- It refuses orders of a coordinator that has been replaced.
- Every order is idempotent and returns the full status.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from keepstep.protocol.report import Source
from keepstep.rank.strangers import TRUSTED_NETWORKS, trust
from keepstep.snapshot.format import NodeShare
from keepstep.snapshot.slots import discard_newer, unpin
from workers.agent.gpu_memory import GpuOccupied
from workers.agent.supervisor import Supervisor
from workers.checkpoint.catalog import staged_name
from workers.contract.agent_messages import AgentStatus, Fetch, LaunchOrder, Offer, OutputsResult, RestoreTestResult
from workers.contract.execs import ExecInput, ExecOrder, ExecOutput
from workers.contract.messages import FailureClass
from workers.contract.profiles import Profile
from workers.evidence.stacks import describe_ranks
from workers.logs.retention import remove_old
from workers.policy.actions import RestartRank
from workers.policy.group import SavedGroup
from workers.system.background import in_thread

HEARTBEAT_S = 0.5  # a poll answers after this time even if nothing has changed
LAUNCH_WAIT_S = 20.0  # a launch waits this long for the job's files, and again for its GPUs; then the coordinator repeats it


class Agent(Supervisor):
    # orders of the coordinator; most return the status

    async def follow(self, term: int) -> tuple[AgentStatus, int, SavedGroup | None]:
        """Accept a new coordinator. Returns the status, the previous highest term, and the newest state that a coordinator left here."""
        previous_term = self.leader.term
        self.leader.accept(term if term > previous_term else previous_term)
        async with self._order:
            if self.survey.generation < self.ranks.generation and not self.ranks.reports():
                await self._survey()  # this process has not launched anything yet
        return self.status(), previous_term, self.keeper.newest

    async def poll(self, term: int, version: int) -> AgentStatus:
        """Return at the next change after ``version``, or after HEARTBEAT_S."""
        self.leader.accept(term)
        if self.version <= version:
            self._change.clear()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._change.wait(), HEARTBEAT_S)
        return self.status()

    async def keep(self, term: int, state: SavedGroup) -> AgentStatus:
        self.leader.accept(term)
        self.keeper.update(state)
        return self.status()

    async def open_rendezvous(self, term: int, generation: int, hosts: Sequence[str]) -> tuple[str, int, bool, str]:
        """Return the LaunchOrder's four fields about the store, for a generation whose rank 0 runs on this node. ``hosts``: as there."""
        self.leader.accept(term)
        self._trust(hosts)  # now, because other nodes may launch before this one
        if self._serves_store:
            return self.address, await self.ranks.stores.open(generation, self.address), True, self.ranks.stores.secret
        return self.address, self.ranks.master_port.reserve(generation, self.address, 1)[0], False, ""

    def _trust(self, hosts: Sequence[str]) -> None:
        """Let the job's other machines connect. Never list this one: that would admit all its users."""
        self._make_folders()
        trust(self.shm, (host for host in hosts if host not in self.addresses), os.environ.get(TRUSTED_NETWORKS, ""))

    async def reserve_ports(self, term: int, generation: int) -> list[str]:
        """Return "host:port" for each rank of this node."""
        self.leader.accept(term)
        host = f"[{self.address}]" if ":" in self.address else self.address
        ports = self.ranks.peer_ports.reserve(generation, self.address, self.spec.resources.processes_per_node)
        return [f"{host}:{port}" for port in ports]

    async def launch(self, term: int, order: LaunchOrder, state: SavedGroup) -> AgentStatus:
        self.leader.accept(term)
        self.keeper.update(state)
        await self.peer_transfer.end_fetch()
        if self._may_launch(order) and await self._equipped(order.generation):
            async with self._order:
                if self._may_launch(order):
                    self._launch(order)
        return self.status()

    async def _equipped(self, generation: int) -> bool:
        """Return whether this node has the job's files, kernels and GPUs. Call again if not."""
        if not await self.files.arrived(generation, LAUNCH_WAIT_S):
            return False
        await self.kernels.prepare(generation)
        try:
            return await self.gpu_memory.released(generation, LAUNCH_WAIT_S)
        except GpuOccupied as error:
            self.ranks.ready, self.ranks.problem, self._problem_kind = False, str(error), FailureClass.INFRASTRUCTURE
            self._changed()
            return False

    def _may_launch(self, order: LaunchOrder) -> bool:
        return order.generation > max(self.ranks.generation, self.fenced) and self.ranks.ready

    def _launch(self, order: LaunchOrder) -> None:
        if self.survey.generation < self.ranks.generation or self.ranks.living:
            raise RuntimeError(f"generation {order.generation} cannot start before generation {self.ranks.generation} is stopped")
        self._trust(order.hosts)
        from_memory = order.restore.source in (Source.MEMORY, Source.PEER)
        discard_newer(self.shm, self.ranks.numbers, order.restore.step if from_memory else 0)
        self.peer_transfer.start_from(order.restore.step)
        self.links.connect(order.neighbors)
        self.survey.clear()
        self._missing = self._severed = None
        staged = staged_name(order.restore.url) if order.restore.url else None
        self.recorder.check.launched(self.spec, order.generation, order.restore.step if 0 in self.ranks.numbers else 0)
        self.ranks.launch(order, staged)
        self._run_in_background(in_thread(remove_old, self.ranks.logs, self.spec.processes_on(self.index), order.generation))
        if 0 in self.ranks.numbers and self._serves_store:  # open the next generation's store before it is needed
            asyncio.get_running_loop().call_later(0.2, self._open_next_store, order.generation + 1)
        self._changed()

    def _open_next_store(self, generation: int) -> None:
        if self.ranks.generation == generation - 1 and self.ranks.launcher_lives:
            self._run_in_background(self.ranks.stores.open(generation, self.address))

    async def stop(self, term: int, generation: int, state: SavedGroup) -> AgentStatus:
        """End all ranks up to ``generation`` and verify the snapshots they left."""
        self.leader.accept(term)
        self.keeper.update(state)
        await self._stop(generation)
        return self.status()

    async def restart_rank(self, term: int, order: RestartRank, state: SavedGroup) -> AgentStatus:
        self.leader.accept(term)
        self.keeper.update(state)
        async with self._order:
            if order.generation == self.ranks.generation > self.fenced and self.ranks.ready:
                self.ranks.restart(order.rank, order.restarts)
        return self.status()

    async def regroup(self, term: int, state: SavedGroup) -> AgentStatus:
        """Adopt the newest lineup. Does nothing while ranks run."""
        self.leader.accept(term)
        self.keeper.update(state)
        self.recorder.flush_soon()  # rank 0 may move to another node, which compares its metrics with these
        async with self._order:
            nodes = (self.keeper.newest or state).group.spec.nodes
            if nodes != self.spec.nodes and not (self.ranks.living or self.stuck):
                await self.peer_transfer.end_fetch()
                await self.staging.clear()
                self._adopt(replace(self.spec, nodes=nodes))
                await self._survey()
                self._changed()
        return self.status()

    async def terminate(self, term: int) -> AgentStatus:
        self.leader.accept(term)
        self.ranks.terminate()
        return self.status()

    async def pause(self, term: int, generation: int, step: int) -> None:
        self.leader.accept(term)
        if generation == self.ranks.generation:
            self.ranks.request_pause(step)

    async def take_stacks(self, term: int, asked_at: float) -> AgentStatus:
        """Take Python stacks of all ranks on this node. They appear in ``stacks`` of the status."""
        self.leader.accept(term)
        await self.ranks.evidence.gather(asked_at, self.ranks.pids(), self.shm)
        self._changed()
        return self.status()

    async def stage(self, term: int, url: str) -> AgentStatus:
        """Read a checkpoint into shared memory and verify it. The result appears in ``staged``. Call again if storage failed."""
        self.leader.accept(term)
        self._make_folders()
        if await self.staging.load(url):
            self._changed()
        return self.status()

    async def unstage(self, term: int) -> AgentStatus:
        """Free the memory of staged checkpoints after the ranks have restored."""
        self.leader.accept(term)
        await self.staging.clear()
        self._changed()
        return self.status()

    async def fetch(self, term: int, step: int, fetches: Sequence[Fetch], gather: bool = False) -> AgentStatus:
        """Complete the snapshots of ``step`` from other nodes' memory. The result appears in ``holdings`` or ``unfetched``."""
        self.leader.accept(term)
        self._make_folders()
        await self.peer_transfer.fetch(step, fetches, gather)
        return self.status()

    async def copy_slots(self, term: int, step: int, generation: int, complete: int | None) -> str | None:
        """Copy this node's pinned snapshots. Returns None if successful, else the reason."""
        self.leader.accept(term)
        return await self.peer_transfer.copy(step, generation, complete)

    async def guard_copies(self, term: int, step: int, generation: int, complete: int | None) -> str | None:
        """Store the own state of the previous node's ranks. Returns None if successful, else the reason."""
        self.leader.accept(term)
        return await self.peer_transfer.guard(step, generation, complete)

    async def drop_copies(self, term: int, keep: int | None) -> None:
        self.leader.accept(term)
        await asyncio.to_thread(self.peer_transfer.drop, {keep})

    async def write_share(self, term: int, step: int, generation: int) -> NodeShare | None:
        """Write this node's share of the checkpoint of ``step`` from its pinned snapshots. Returns None if its ranks only serve."""
        self.leader.accept(term)
        self.recorder.flush_soon()  # so that a restart from this checkpoint leaves no gap in the curves
        return await self.shares.write(step, generation) if self.ranks.numbers else None

    async def abandon_share(self, term: int, step: int) -> None:
        """Release the caller of ``write_share`` because storage hangs. The write ends when it can."""
        self.leader.accept(term)
        self.shares.abandon(step)

    async def try_restore(self, term: int, url: str, step: int) -> RestoreTestResult | None:
        """Test whether this node's ranks could restore a checkpoint. Returns None if the test was cut short."""
        self.leader.accept(term)
        return await self.ranks.restore_tester.run(url, step, self.ranks.numbers, self.spec.world_size)

    async def share_files(self, term: int, generation: int) -> OutputsResult:
        self.leader.accept(term)
        return await self.files.share(generation) if self._has_run(generation) else OutputsResult(generation, "an agent was replaced")

    async def store_outputs(self, term: int, generation: int) -> OutputsResult:
        self.leader.accept(term)
        return await self.files.store(generation) if self._has_run(generation) else OutputsResult(generation, "an agent was replaced")

    def _has_run(self, generation: int) -> bool:
        return self.ranks.generation == generation > self.fenced

    async def unpin(self, term: int, step: int) -> None:
        self.leader.accept(term)
        unpin(self.shm, self.ranks.numbers, step)
        if self.ranks.living and self.ranks.all_training:
            await asyncio.to_thread(self.peer_transfer.drop_other_lineups)

    async def request_checkpoint(self, term: int, step: int) -> None:
        self.leader.accept(term)
        self.ranks.request_checkpoint(step)

    async def drill(self, term: int, fault: str, rank: int) -> tuple[str, AgentStatus]:
        """Inject a fault. Raises ValueError if the rank is not running."""
        self.leader.accept(term)
        if fault == "agent":
            self.ranks.drilled = fault
            self._changed()
            asyncio.get_running_loop().call_later(0.05, os.kill, os.getpid(), signal.SIGKILL)
            return f"the agent of node {self.index} (process {os.getpid()}) kills itself with SIGKILL", self.status()
        return self.ranks.drill(fault, rank), self.status()

    async def profile(self, term: int, profile: Profile) -> None:
        self.leader.accept(term)
        await self.profiling.accept(profile)
        self._run_in_background(self.profiling.take(profile))

    async def show_stacks(self, term: int) -> dict[int, str]:
        """Return what each running rank does now. Hang detection does not see it."""
        self.leader.accept(term)
        found = await in_thread(describe_ranks, self.ranks.pids())
        return {rank: self.ranks.mask.text(text) for rank, text in found.items()}

    async def open_exec(self, term: int, order: ExecOrder) -> str:
        self.leader.accept(term)
        self._make_folders()
        return self.execs.open(order)

    # calls from the server, so that the streams of a command do not burden the coordinator

    async def write_exec(self, token: str, given: ExecInput) -> int:
        return await self.execs.write(token, given)

    async def read_exec(self, token: str, number: int) -> ExecOutput:
        return await self.execs.read(token, number)

    async def end_exec(self, token: str) -> None:
        self.execs.end(token)

    # calls from other agents

    async def offer(self, rank: int, step: int, part: str) -> Offer | None:
        return await self.peer_transfer.offer(rank, step, part)

    async def give(self, name: str, at: int, size: int) -> Any:
        return await self.peer_transfer.give(name, at, size)

    # shutdown

    async def close(self, term: int) -> list[int]:
        """End everything on this node and remove its shared memory and temporary files. Returns the pids that did not end."""
        self.leader.accept(term)
        return await self._close()

    async def leave(self) -> None:
        """Exit after ``close``. The caller sees the actor die."""
        os._exit(0)
