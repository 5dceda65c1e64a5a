"""The agent: the Ray actor on one node of a group. It manages that node's launcher, ranks, logs, snapshots and status pages.

- It refuses orders of a coordinator that has been replaced.
- Orders arrive at ``apply``, which calls the method that is marked as their handler.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, TypeVar

from keepstep.protocol.replicas import ArrayDigests, read_array_digests
from keepstep.protocol.report import Source
from keepstep.snapshot.format import NodeShare
from keepstep.snapshot.slots import discard_newer, pin, unpin
from workers.agent.gpu_memory import GpuOccupied
from workers.agent.supervisor import Supervisor
from workers.checkpoint.catalog import staged_name
from workers.contract.agent_messages import AgentStatus, CheckpointProblem, LaunchOrder, OutputsResult, RestoreTestResult
from workers.contract.execs import ExecInput, ExecOutput
from workers.contract.messages import FailureClass
from workers.contract.orders import (
    AbandonShare,
    Adopt,
    AgentOrder,
    Answer,
    Close,
    Drill,
    FetchParts,
    Keep,
    LaunchRanks,
    OpenExec,
    OpenRendezvous,
    PrepareFiles,
    ReadArrayDigests,
    ReservePorts,
    ShareFiles,
    ShowStacks,
    TakeProfile,
    TryShare,
    VerifyShare,
    WriteShare,
)
from workers.evidence.stacks import describe_ranks
from workers.logs.retention import remove_old
from workers.policy.actions import (
    AllowRestore,
    DropSnapshots,
    PauseRanks,
    RestartRank,
    SendCopies,
    StageCheckpoint,
    StopRanks,
    StoreOutputs,
    TakeStacks,
    TerminateRanks,
    Unstage,
)
from workers.policy.checkpoint_actions import RequestCheckpoint, SeparateReplicas, Unpin
from workers.policy.group import Found, SavedGroup, Stamp
from workers.state.copies import keep_for
from workers.state.keeping import Relay
from workers.state.parity import Parity
from workers.system.background import in_thread

LAUNCH_WAIT_S = 20.0  # a launch waits this long for the job's files, and again for its GPUs; then the coordinator repeats it
REPORTING = (StopRanks, LaunchRanks, AllowRestore, Adopt)  # short orders that change the status of all nodes at once

_Handler = TypeVar("_Handler", bound=Callable[..., Awaitable[Any]])
_HANDLERS: dict[type[AgentOrder[Any]], str] = {}


def _handles(order: type[AgentOrder[Any]]) -> Callable[[_Handler], _Handler]:
    def register(method: _Handler) -> _Handler:
        _HANDLERS[order] = method.__name__
        return method

    return register


class Agent(Supervisor):
    # calls of the coordinator

    async def follow(self, term: int) -> Found:
        """Accept a new coordinator. Term 0 only asks."""
        previous_term = self.leader.term
        self.leader.accept(term if term > previous_term else previous_term)
        async with self._order:
            if self.survey.generation < self.ranks.generation and not self.ranks.reports():
                await self._survey()  # this process has not launched anything yet
        return Found(self.status(), previous_term, self.keeper.kept.state, self.keeper.kept.stamp)

    async def poll(self, term: int, version: int, heartbeat_s: float) -> AgentStatus:
        """Return at the next change after ``version`` that no order's answer reports, or after ``heartbeat_s``."""
        self.leader.accept(term)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(heartbeat_s):
                while self._answering or self.version <= max(version, self._answered):
                    self._change.clear()
                    await self._change.wait()
        return self.status()

    async def apply(self, term: int, order: AgentOrder[Answer], state: SavedGroup | Stamp | None = None) -> Answer:
        """Carry out an order. ``state``: the coordinator's, from which the order follows. Raises StaleLeader."""
        self.leader.accept(term)
        if state is not None:
            self.keeper.update(state)
            self._watch_now.set()
        handler = getattr(self, _HANDLERS[type(order)])
        answer: Answer = await (self._instead_of_poll(handler(order)) if isinstance(order, REPORTING) else handler(order))
        return answer

    async def _instead_of_poll(self, work: Awaitable[AgentStatus]) -> Any:
        """Let an order's answer report the changes until then. If that answer is lost, the next heartbeat does."""
        self._answering += 1
        try:
            status = await work
            self._answered = status.version
            return status
        finally:
            self._answering -= 1
            self._change.set()

    # orders

    @_handles(Keep)
    async def keep(self, order: Keep) -> None:
        """Do nothing: ``apply`` has kept the state."""

    @_handles(OpenRendezvous)
    async def open_rendezvous(self, order: OpenRendezvous) -> tuple[str, int, bool, str]:
        self._trust(order.hosts)  # now, because other nodes may launch before this one
        if self._serves_store:
            return self.address, await self.ranks.stores.open(order.generation, self.address), True, self.ranks.stores.secret
        return self.address, self.ranks.master_port.reserve(order.generation, self.address, 1)[0], False, ""

    @_handles(PrepareFiles)
    async def prepare_files(self, order: PrepareFiles) -> tuple[str, ...] | None:
        if not await self._reaches_files():
            return None
        if order.generation <= self.fenced or order.generation < self.ranks.generation or not self.ranks.ready:
            return None
        if self.ranks.remote_logs and self.spec.restart.resume is None:  # without a shared disk, no other node needs to wait
            return ()
        return await self.files.prepare(order, LAUNCH_WAIT_S)

    async def _reaches_files(self) -> bool:
        """A node that has run the job can restart it without an object store."""
        return await (self._has_folder() if self.ranks.reports() else self.storage.reading.passes())

    @_handles(ReservePorts)
    async def reserve_ports(self, order: ReservePorts) -> list[str]:
        host = f"[{self.address}]" if ":" in self.address else self.address
        ports = self.ranks.peer_ports.reserve(order.generation, self.address, self.spec.resources.processes_per_node)
        return [f"{host}:{port}" for port in ports]

    @_handles(LaunchRanks)
    async def launch(self, order: LaunchRanks) -> AgentStatus:
        if self._may_launch(order.launch) and await self._equipped(order.launch):
            async with self._order:
                if self._may_launch(order.launch):
                    if order.secrets:
                        self.ranks.use_secrets(order.secrets)
                    self._launch(order.launch)
        return self.status()

    async def _equipped(self, order: LaunchOrder) -> bool:
        """Return whether this node has the job's files, kernels and GPUs. Call again if not."""
        generation = order.generation
        if not (await self._reaches_files() and self._may_launch(order)):  # a stop may have come meanwhile
            return False
        if await self.files.prepare(PrepareFiles(generation, order.restore.source != Source.NONE), LAUNCH_WAIT_S) is None:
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
        self._hosts = order.hosts or self._hosts
        self._trust(self._hosts)
        if order.restore.pending:
            self.fetch.hold_ranks()
        else:
            self._start_from(order)
        self._close_relay()
        if order.holders and order.restore.world_size:
            self.relay = Relay(self.shm, order.holders, order.restore.world_size)
        self.links.connect(order.neighbors)
        self._missing = self._severed = None
        staged = staged_name(order.restore.url) if order.restore.url else None
        self.recorder.check.launched(self.spec, order.generation, order.restore.step if 0 in self.ranks.numbers else 0)
        self.ranks.launch(order, staged)
        if self._log_retention.take_turn(self.spec.processes_on(self.index), self.ranks.printed_bytes):
            self._run_in_background(in_thread(remove_old, self.ranks.logs, self.spec.processes_on(self.index), order.generation))
        if 0 in self.ranks.numbers and self._serves_store:  # open the next generation's store before it is needed
            asyncio.get_running_loop().call_later(0.2, self._open_next_store, order.generation + 1)
        self._changed()

    def _start_from(self, order: LaunchOrder) -> None:
        """Let the ranks restore. Every node has the state by now, so we can remove what was kept in case it failed."""
        restored = order.restore.reached_step if order.restore.source in (Source.MEMORY, Source.PEER) else 0
        discard_newer(self.shm, self.ranks.numbers, restored)
        if order.restore.held_step is not None:
            pin(self.shm, self.ranks.numbers, order.restore.held_step)
        keep_for(self.shm, self.ranks.numbers, self.spec.world_size, restored or order.restore.step)
        parity = Parity(self.shm, order.parity_group, self.spec.world_size, order.generation, restored)
        parity.take_over(self.parity, restored)
        self.parity = parity
        self.inheritance.begin(self.spec.attempt, order.generation, restored)
        self.redundancy.begin(order, restored, self.parity)
        self.survey.clear()
        self.fetch.release_ranks()

    def _open_next_store(self, generation: int) -> None:
        if self.ranks.generation == generation - 1 and self.ranks.launcher_lives:
            self._run_in_background(self.ranks.stores.open(generation, self.address))

    @_handles(StopRanks)
    async def stop(self, order: StopRanks) -> AgentStatus:
        """End all ranks up to ``generation`` and list the snapshots they left."""
        await self._stop(order.generation)
        return self.status()

    @_handles(RestartRank)
    async def restart_rank(self, order: RestartRank) -> AgentStatus:
        async with self._order:
            if order.generation == self.ranks.generation > self.fenced and self.ranks.ready:
                self.ranks.restart(order.rank, order.restarts)
        return self.status()

    @_handles(Adopt)
    async def regroup(self, order: Adopt) -> AgentStatus:
        self._adoption = max(self._adoption, order, key=lambda one: one.stamp)  # orders may overtake each other
        self.recorder.flush_soon()  # rank 0 may move to another node, which compares its metrics with these
        async with self._order:
            known = {place.index: place for place in (*self.spec.nodes, *self._adoption.newcomers)}
            nodes = tuple(known[index] for index in self._adoption.lineup)
            if nodes != self.spec.nodes and not (self.ranks.living or self.stuck):
                self.fetch.cancel()
                self.storage.expects_owner |= order.owns_folder
                await self.staging.clear()
                self._adopt(replace(self.spec, nodes=nodes))
                await self._survey()
                self._changed()
        return self.status()

    @_handles(DropSnapshots)
    async def drop_snapshots(self, order: DropSnapshots) -> AgentStatus:
        async with self._order:
            lineage = self.inheritance.lineage
            if lineage and lineage.generation == order.stale and not (self.ranks.living or self.stuck):
                await asyncio.to_thread(self.inheritance.drop, self.ranks.numbers, order.successor)
                await self._survey()
                self.inheritance.record(order.successor)  # last, because a status must not show it with the old survey
                self._changed()
        return self.status()

    @_handles(TerminateRanks)
    async def terminate(self, order: TerminateRanks) -> AgentStatus:
        self.ranks.terminate()
        return self.status()

    @_handles(PauseRanks)
    async def pause(self, order: PauseRanks) -> None:
        if order.generation == self.ranks.generation:
            self.ranks.request_pause(order.step)

    @_handles(TakeStacks)
    async def take_stacks(self, order: TakeStacks) -> AgentStatus:
        """Take Python stacks of all ranks on this node. They appear in ``stacks`` of the status."""
        if self.storage.is_local:
            self.storage.reading.start(for_verdict=True)
        await self.ranks.evidence.gather(order.asked_at, self.ranks.pids(), self.shm)
        self._changed()
        return self.status()

    @_handles(StageCheckpoint)
    async def stage(self, order: StageCheckpoint) -> AgentStatus:
        """Read a checkpoint into shared memory and verify it. The result appears in ``staged``. Call again if storage failed."""
        self._make_folders()
        if await self.staging.load(order.url):
            self._changed()
        return self.status()

    @_handles(Unstage)
    async def unstage(self, order: Unstage) -> AgentStatus:
        await self.staging.clear()
        self._changed()
        return self.status()

    @_handles(FetchParts)
    async def fetch_parts(self, order: FetchParts) -> AgentStatus:
        if self._has_run(order.generation) and self.ranks.order is not None:
            self.fetch.start(self.ranks.order.restore, order.fetches)
        return self.status()

    @_handles(AllowRestore)
    async def allow_restore(self, order: AllowRestore) -> AgentStatus:
        if self._has_run(order.generation) and self.ranks.order is not None and self.fetch.status is not None:
            self._start_from(self.ranks.order)
            self.ranks.excuse_silence()
            self._changed()
        return self.status()

    @_handles(SendCopies)
    async def send_copies(self, order: SendCopies) -> AgentStatus:
        self.redundancy.send_copies(order.to, self.incarnation)
        self._changed()
        return self.status()

    @_handles(WriteShare)
    async def write_share(self, order: WriteShare) -> list[NodeShare]:
        self.recorder.flush_soon()  # so that a restart from this checkpoint leaves no gap in the curves
        shares = await self.shares.write(order)
        if self.spec.restart.verification != "skip":
            await self.shares.add_sketches(order, lambda: self._has_run(order.generation) and not self._closed)
        return shares

    @_handles(AbandonShare)
    async def abandon_share(self, order: AbandonShare) -> None:
        self.shares.abandon(order.step)

    @_handles(TryShare)
    async def try_restore(self, order: TryShare) -> RestoreTestResult | None:
        return await self.ranks.restore_tester.run(order.url, order.step, self.ranks.numbers, self.spec.world_size)

    @_handles(VerifyShare)
    async def verify_share(self, order: VerifyShare) -> CheckpointProblem | None:
        return await self.shares.verify(order.url, order.files)

    @_handles(ShareFiles)
    async def share_files(self, order: ShareFiles) -> OutputsResult:
        return await self.files.share(order.generation) if self._has_run(order.generation) else _replaced(order.generation)

    @_handles(StoreOutputs)
    async def store_outputs(self, order: StoreOutputs) -> OutputsResult:
        return await self.files.store(order.generation) if self._has_run(order.generation) else _replaced(order.generation)

    def _has_run(self, generation: int) -> bool:
        return self.ranks.generation == generation > self.fenced

    @_handles(Unpin)
    async def unpin(self, order: Unpin) -> None:
        for step in order.steps:
            unpin(self.shm, self.ranks.numbers, step)
        if self.ranks.living and self.ranks.all_training:
            await asyncio.to_thread(self._drop_other_lineups)

    @_handles(RequestCheckpoint)
    async def request_checkpoint(self, order: RequestCheckpoint) -> None:
        self.ranks.request_checkpoint(order.step)

    @_handles(SeparateReplicas)
    async def separate_replicas(self, order: SeparateReplicas) -> None:
        if order.generation == self.ranks.generation:
            self.ranks.separate_replicas()

    @_handles(ReadArrayDigests)
    async def read_array_digests(self, order: ReadArrayDigests) -> dict[int, ArrayDigests]:
        ranks, sampled = set(order.ranks) & set(self.ranks.numbers), self.survey.samples.arrays
        found = {rank: read_array_digests(self.shm, rank, order.step) or sampled.get((rank, order.step), {}) for rank in ranks}
        return {rank: {self.ranks.mask.text(path): value for path, value in arrays.items()} for rank, arrays in found.items()}

    @_handles(Drill)
    async def drill(self, order: Drill) -> tuple[str, AgentStatus]:
        if order.fault == "agent":
            self.ranks.drilled = order.fault
            self._changed()
            asyncio.get_running_loop().call_later(0.05, os.kill, os.getpid(), signal.SIGKILL)
            return f"the agent of node {self.index} (process {os.getpid()}) kills itself with SIGKILL", self.status()
        return self.ranks.drill(order.fault, order.rank), self.status()

    @_handles(TakeProfile)
    async def profile(self, order: TakeProfile) -> None:
        await self.profiling.accept(order.profile)
        self._run_in_background(self.profiling.take(order.profile))

    @_handles(ShowStacks)
    async def show_stacks(self, order: ShowStacks) -> dict[int, str]:
        found = await in_thread(describe_ranks, self.ranks.pids())
        return {rank: self.ranks.mask.text(text) for rank, text in found.items()}

    @_handles(OpenExec)
    async def open_exec(self, order: OpenExec) -> str:
        if self.problem:  # this process may still be root
            raise ValueError(f"the job cannot run on this node: {self.problem}")
        if os.geteuid() == 0 and not order.exec.by_admin:
            raise ValueError("the job started as root, so only an admin may run commands in it; suspend and resume it to change its user")
        self._make_folders()
        return self.execs.open(order.exec)

    # calls from the server, so that the streams of a command do not burden the coordinator

    async def write_exec(self, token: str, given: ExecInput) -> int:
        return await self.execs.write(token, given)

    async def read_exec(self, token: str, number: int) -> ExecOutput:
        return await self.execs.read(token, number)

    async def end_exec(self, token: str) -> None:
        self.execs.end(token)

    # shutdown

    @_handles(Close)
    async def close(self, order: Close) -> list[int]:
        return await self._close(order.keep_snapshots)

    async def leave(self) -> None:
        """Exit after ``close``. The caller sees the actor die."""
        os._exit(0)


def _replaced(generation: int) -> OutputsResult:
    return OutputsResult(generation, "an agent was replaced")
