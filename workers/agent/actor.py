"""The agent: the Ray actor on one node of a group.

It manages that node's launcher, ranks, logs, snapshots and status pages.

- It refuses orders of a coordinator with an old term.
- Orders arrive at ``apply``, which calls the method that is marked as their handler.

``AgentParts`` lists what it manages. ``GenerationController`` carries out a recovery, and
``AgentSupervisor`` does all that needs no order.
"""

import asyncio
import os
import signal
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from keepstep.launcher.drills import REHEARSAL
from keepstep.protocol.verification import ArrayDigests, read_array_digests
from keepstep.snapshot.checkpoint_format import NodeShare
from keepstep.snapshot.slots import unpin_snapshots
from workers.agent.generations import GenerationController
from workers.agent.leader import LeaderTracker
from workers.agent.parts import open_parts
from workers.agent.supervisor import AgentSupervisor, StatusChanges, collect_status
from workers.contract.agent_messages import (
    AgentStatus,
    CheckpointProblem,
    OutputsResult,
)
from workers.contract.group_spec import GroupSpec, check_schema
from workers.contract.messages import NodePlace
from workers.contract.orders import (
    AbandonShare,
    AdoptActiveNodes,
    AgentOrder,
    CloseAgent,
    ExecInput,
    ExecOutput,
    FetchParts,
    InjectFault,
    LaunchRanks,
    OpenExec,
    OpenRendezvous,
    PrepareFiles,
    ReadArrayDigests,
    ReservePorts,
    ShareFiles,
    ShowStacks,
    VerifyShare,
    WriteShare,
)
from workers.contract.secrets import Secrets
from workers.evidence.stacks import describe_ranks
from workers.policy.diagnosis.hang_proof import compute_retry_s
from workers.policy.model.actions import (
    AllowRestore,
    KillRank,
    PauseRanks,
    RequestCheckpoint,
    StageCheckpoint,
    StopRanks,
    StoreOutputs,
    TakeStacks,
    TerminateRanks,
    UnpinSnapshots,
    UnstageCheckpoints,
)
from workers.system.background import BackgroundTasks, run_in_thread
from workers.system.ray_workers import show_node_gpus

# Short orders that change the status of all nodes at once. Their answer already carries the new
# status, so a waiting ``poll`` need not send it again.
ORDERS_THAT_REPLACE_POLL = (StopRanks, LaunchRanks, AllowRestore, AdoptActiveNodes)

_HANDLER_NAMES: dict[type[AgentOrder[Any]], str] = {}


def _handles[Handler: Callable[..., Awaitable[Any]]](
    order: type[AgentOrder[Any]],
) -> Callable[[Handler], Handler]:
    """Mark a method of ``Agent`` as the one that ``apply`` calls for this type of order."""

    def register(method: Handler) -> Handler:
        _HANDLER_NAMES[order] = method.__name__
        return method

    return register


class Agent:
    """Answers the calls of the coordinator and the server on one node.

    ``adopts``: this process runs only the agent, so it may end all orphans below it.
    ``secrets``: passed to the ranks, never reported.
    ``owner``: the KeepStep installation that runs the group.
    ``is_reserve``: it starts on a free node, so Ray has given it no GPUs.
    """

    def __init__(
        self,
        spec: GroupSpec,
        place: NodePlace,
        address: str,
        adopts: bool,
        secrets: Secrets,
        owner: str,
        is_reserve: bool = False,
    ) -> None:
        """Set up the agent, and start its supervisor at once.

        The supervisor must not wait for a first call, because the agent must exit if none comes.
        """
        check_schema(spec)
        if is_reserve and spec.resources.gpus_per_node:
            show_node_gpus(spec.resources.gpus_per_node)
        # A new id shows the coordinator that this node's agent has been replaced.
        self.incarnation = uuid.uuid4().hex
        self.leader = LeaderTracker(place.node_id)
        self._tasks = BackgroundTasks()
        self._wake_supervisor = asyncio.Event()
        self._changes = StatusChanges(self._wake_supervisor)
        self.parts = open_parts(spec, place, address, adopts, secrets, owner, self._changes.notify)
        self.context = self.parts.context
        self.ranks = self.parts.ranks
        self.snapshots = self.parts.snapshots
        self._generations = GenerationController(self.parts, self._tasks)
        supervisor = AgentSupervisor(
            self.parts, self._generations, self.leader, self._wake_supervisor
        )
        supervisor.start(self._tasks)

    def status(self) -> AgentStatus:
        return collect_status(self.parts, self._generations, self._changes, self.incarnation)

    # calls of the coordinator

    async def follow(self, term: int) -> AgentStatus:
        """Accept the coordinator of ``term`` as the leader. Raises StaleLeader."""
        self.leader.accept(term)
        # The coordinator needs to know which snapshots an earlier agent has left on this node.
        await self._generations.survey_earlier_snapshots()
        return self.status()

    async def poll(self, term: int, version: int, heartbeat_s: float) -> AgentStatus:
        """Return the status at the next change after ``version``, or after ``heartbeat_s``.

        Changes that an order's answer reports do not count.
        """
        self.leader.accept(term)
        await self._changes.wait_for_change(version, heartbeat_s)
        return self.status()

    async def apply[Response](self, term: int, order: AgentOrder[Response]) -> Response:
        """Carry out an order, and return its answer. Raises StaleLeader."""
        self.leader.accept(term)
        handler = getattr(self, _HANDLER_NAMES[type(order)])
        work = handler(order)
        # These orders answer with the new status, so a waiting ``poll`` need not send it too.
        if isinstance(order, ORDERS_THAT_REPLACE_POLL):
            work = self._changes.answer_instead_of_poll(work)
        answer: Response = await work
        return answer

    # orders

    @_handles(OpenRendezvous)
    async def open_rendezvous(self, order: OpenRendezvous) -> tuple[str, int, bool, str]:
        return await self._generations.open_rendezvous(order)

    @_handles(PrepareFiles)
    async def prepare_files(self, order: PrepareFiles) -> tuple[str, ...] | None:
        return await self._generations.prepare_files(order)

    @_handles(ReservePorts)
    async def reserve_ports(self, order: ReservePorts) -> list[str]:
        """Reserve a port for each rank of this node, and return them as ``host:port``."""
        address = self.parts.network.address
        count = self.context.spec.resources.processes_per_node
        ports = self.ranks.peer_ports.reserve(order.generation, address, count)
        is_ipv6 = ":" in address
        host = f"[{address}]" if is_ipv6 else address
        return [f"{host}:{port}" for port in ports]

    @_handles(LaunchRanks)
    async def launch(self, order: LaunchRanks) -> AgentStatus:
        await self._generations.launch(order)
        return self.status()

    @_handles(StopRanks)
    async def stop(self, order: StopRanks) -> AgentStatus:
        await self._generations.stop(order.generation)
        return self.status()

    @_handles(AdoptActiveNodes)
    async def regroup(self, order: AdoptActiveNodes) -> AgentStatus:
        await self._generations.adopt_active_nodes(order)
        return self.status()

    @_handles(TerminateRanks)
    async def terminate(self, order: TerminateRanks) -> AgentStatus:
        if order.generation == self.ranks.generation:
            self.ranks.terminate()
        return self.status()

    @_handles(KillRank)
    async def kill(self, order: KillRank) -> None:
        if order.generation == self.ranks.generation and order.rank in self.ranks.pids():
            self.ranks.drill(REHEARSAL, order.rank)

    @_handles(PauseRanks)
    async def pause(self, order: PauseRanks) -> None:
        if order.generation == self.ranks.generation:
            self.ranks.request_pause(order.step)

    @_handles(TakeStacks)
    async def take_stacks(self, order: TakeStacks) -> AgentStatus:
        """Take Python stacks of all ranks on this node. They appear in ``stacks`` of the status."""
        # If the storage is a disk, the ranks' working directory is on it, and an outage could
        # explain why they hang. So probe it, and let the coordinator wait for the result.
        if self.context.storage.is_local:
            self.context.storage.reading.start(for_verdict=True)
        retry_s = compute_retry_s(self.context.spec, self.parts.environment.shared_variables)
        await self.ranks.evidence.gather(
            order.asked_at, self.ranks.pids(), self.context.shm, retry_s
        )
        self._changes.notify()
        return self.status()

    @_handles(StageCheckpoint)
    async def stage(self, order: StageCheckpoint) -> AgentStatus:
        """Read a checkpoint into shared memory and verify it.

        The result appears in ``staged``. Call again if storage failed.
        """
        self.parts.folders.create()
        if await self.snapshots.staging.load(order.url):
            self._changes.notify()
        return self.status()

    @_handles(UnstageCheckpoints)
    async def unstage(self, order: UnstageCheckpoints) -> AgentStatus:
        await self.snapshots.staging.clear()
        self._changes.notify()
        return self.status()

    @_handles(FetchParts)
    async def fetch_parts(self, order: FetchParts) -> AgentStatus:
        self._generations.fetch_state(order)
        return self.status()

    @_handles(AllowRestore)
    async def allow_restore(self, order: AllowRestore) -> AgentStatus:
        self._generations.allow_restore(order.generation)
        return self.status()

    @_handles(WriteShare)
    async def write_share(self, order: WriteShare) -> list[NodeShare]:
        """Write this node's share of a checkpoint, which is the state of its ranks.

        Unless the job skips verification, add the ranks' sketches. A sketch is a sample of the
        state around the next step, with which a later resume from this checkpoint is compared.
        """

        def is_running() -> bool:
            return self._generations.is_current(order.generation) and not self.context.is_closed

        # Store the metrics too, so that a restart from this checkpoint leaves no gap in the curves.
        self.parts.recorder.flush_soon()
        shares = await self.snapshots.shares.write(order)
        if self.context.spec.restart.verification != "skip":
            await self.snapshots.shares.add_sketches(order, is_running)
        return shares

    @_handles(AbandonShare)
    async def abandon_share(self, order: AbandonShare) -> None:
        self.snapshots.shares.abandon(order.step)

    @_handles(VerifyShare)
    async def verify_share(self, order: VerifyShare) -> CheckpointProblem | None:
        return await self.snapshots.shares.verify(order.url, order.files)

    @_handles(ShareFiles)
    async def share_files(self, order: ShareFiles) -> OutputsResult:
        if not self._generations.is_current(order.generation):
            return _replaced_agent_result(order.generation)
        return await self.parts.files.share(order.generation)

    @_handles(StoreOutputs)
    async def store_outputs(self, order: StoreOutputs) -> OutputsResult:
        if not self._generations.is_current(order.generation):
            return _replaced_agent_result(order.generation)
        return await self.parts.files.store(order.generation)

    @_handles(UnpinSnapshots)
    async def unpin(self, order: UnpinSnapshots) -> None:
        """Let the ranks overwrite their snapshots of these steps again."""
        for step in order.steps:
            unpin_snapshots(self.context.shm, self.context.training_ranks, step)
        # Once all ranks train, the copies and parity from before a change of nodes can go too.
        if self.ranks.living and self.ranks.all_training:
            await asyncio.to_thread(self.snapshots.drop_reassigned_state)

    @_handles(RequestCheckpoint)
    async def request_checkpoint(self, order: RequestCheckpoint) -> None:
        self.ranks.request_checkpoint(order.step)

    @_handles(ReadArrayDigests)
    async def read_array_digests(self, order: ReadArrayDigests) -> dict[int, ArrayDigests]:
        """Return the digests of the arrays at ``order.step``, for those ranks that train here.

        They show in which arrays the ranks' replicas differ.
        """
        ranks = set(order.ranks) & set(self.context.training_ranks)
        digests_by_rank = {}
        for rank in ranks:
            arrays = read_array_digests(self.context.shm, rank, order.step)
            # The script chooses the arrays' paths, so mask any secrets in them.
            digests_by_rank[rank] = {
                self.context.mask.text(path): value for path, value in arrays.items()
            }
        return digests_by_rank

    @_handles(InjectFault)
    async def drill(self, order: InjectFault) -> tuple[str, AgentStatus]:
        """Inject a fault into a rank or this agent. Return what was done, and the status."""
        if order.fault == "agent":
            self.ranks.mark_agent_drill()
            # Wait a moment, so that the answer can leave first.
            asyncio.get_running_loop().call_later(0.05, os.kill, os.getpid(), signal.SIGKILL)
            agent = f"the agent of node {self.context.index} (process {os.getpid()})"
            return f"{agent} kills itself with SIGKILL", self.status()
        return self.ranks.drill(order.fault, order.rank), self.status()

    @_handles(ShowStacks)
    async def show_stacks(self, order: ShowStacks) -> dict[int, str]:
        stacks = await run_in_thread(describe_ranks, self.ranks.pids())
        return {rank: self.context.mask.text(text) for rank, text in stacks.items()}

    @_handles(OpenExec)
    async def open_exec(self, order: OpenExec) -> str:
        """Accept a command of ``keepstep job exec``, and return it as text. Raises ValueError."""
        # After a failed setup, this process may still be root, and so would be the command.
        if self.parts.setup.problem:
            raise ValueError(f"the job cannot run on this node: {self.parts.setup.problem}")
        if os.geteuid() == 0 and not order.exec.by_admin:
            raise ValueError(
                "the job started as root, so only an admin may run commands in it; "
                "suspend and resume it to change its user"
            )
        # The node's folders may have been removed while the job ran.
        self.parts.folders.create()
        return self.parts.execs.open(order.exec)

    # calls from the server, so that the streams of a command do not burden the coordinator

    async def write_exec(self, token: str, given: ExecInput) -> int:
        return await self.parts.execs.write(token, given)

    async def read_exec(self, token: str, number: int) -> ExecOutput:
        return await self.parts.execs.read(token, number)

    async def end_exec(self, token: str) -> None:
        self.parts.execs.end(token)

    # shutdown

    @_handles(CloseAgent)
    async def close(self, order: CloseAgent) -> list[int]:
        """End the job's processes on this node. Return the pids that did not end."""
        return await self.parts.close()

    async def leave(self) -> None:
        """Exit after ``close``. The caller sees the actor die."""
        os._exit(0)


def _replaced_agent_result(generation: int) -> OutputsResult:
    return OutputsResult(generation, "an agent was replaced")
