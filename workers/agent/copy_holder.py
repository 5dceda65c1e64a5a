"""The copy holder: an agent without ranks, launcher or secrets.

It keeps the newest snapshots of a job that trains on one other node. It takes new steps until it
gets ``AdoptActiveNodes``, the order that announces a change of the job's nodes. Then it *seals* its
copies: they no longer change, so that another node can fetch them. From then on, it is a leaving
node that can also write the final checkpoint.

It keeps the out-of-memory score of Ray's workers, so the kernel kills it before any rank. When
memory is short, it *gives way*: it accepts no more steps, and keeps only the newest.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
import uuid
from dataclasses import replace
from functools import partial
from typing import Any

from keepstep.snapshot.formats.checkpoint_format import NodeShare
from keepstep.snapshot.formats.slots import copy_path, slot_path
from keepstep.snapshot.writing.memory_reclaim import REQUEST, WAIT_S, listen_for_jobs
from keepstep.system.free_memory import free_bytes, fullest_percent
from workers.agent.coordinator_state import StateKeeper
from workers.agent.isolation import isolate_process
from workers.agent.leader import LeaderTracker
from workers.agent.state.share_writer import ShareWriter
from workers.agent.state.snapshot_survey import SnapshotSurvey
from workers.contract.agent_messages import AgentStatus, CopyStatus
from workers.contract.group_spec import GroupSpec, check_schema
from workers.contract.messages import NodePlace
from workers.contract.orders import (
    AbandonShare,
    AdoptActiveNodes,
    AgentOrder,
    CloseAgent,
    WriteShare,
)
from workers.policy.model.saved_group import FollowResponse, SavedGroup, StateStamp
from workers.replication.copy_store import CopyStore
from workers.replication.inbox import SnapshotInbox
from workers.replication.lifeline import LifelineWatch
from workers.replication.peer_server import PeerServer
from workers.replication.sketches import serve_sketches
from workers.replication.sources import MemorySource, serve_snapshots
from workers.storage.owner import require_mounted
from workers.system.private_files import is_own_folder
from workers.system.processes import SHM, make_folders, node_mark, remove_folders
from workers.system.unix_users import user_folder

FULL_PERCENT = 92.0  # Ray's memory monitor kills processes from 95 on
# With a Unix user, the holder may use this many times the job's memory: two steps, and a margin.
MEMORY_LIMIT_FACTOR = 2.5
MEMORY_POLL_S = 1.0
# We report this in place of the active nodes' hash, so that the coordinator sends
# ``AdoptActiveNodes`` before it counts on the copies.
NO_ACTIVE_NODES_HASH = 0


class CopyHolder:
    """The Ray actor that holds copies. Its arguments and calls are those of an ``Agent``."""

    def __init__(self, spec: GroupSpec, place: NodePlace, address: str, owner: str) -> None:
        check_schema(spec)
        self.spec = spec
        self.index = place.index
        self.incarnation = uuid.uuid4().hex  # tells this process from earlier ones on the node
        self.version = 1  # of the status; it grows with each change
        self.leader = LeaderTracker(place.node_id)
        self._mark = node_mark(spec.key, place.index, owner)
        # Become the job's Unix user, if it has one. Raise the job's memory limit for this process,
        # because it must hold the snapshots of two steps.
        resources = replace(
            spec.resources, memory_gb=MEMORY_LIMIT_FACTOR * spec.resources.memory_gb
        )
        isolation = isolate_process(replace(spec, resources=resources), self._mark)
        self._count_free_bytes = partial(free_bytes, skip_own_cgroup=bool(isolation.cgroups))
        self._problem = isolation.problem
        self.shm = user_folder(SHM) / self._mark
        self.keeper = StateKeeper(self.shm, isolation.key)
        self._wake_poll = asyncio.Event()
        self._seal_lock = asyncio.Lock()
        # The newest ``AdoptActiveNodes`` order. None until the first one arrives.
        self._adoption: AdoptActiveNodes | None = None
        # The survey lists the copies once they are sealed. Generation -1 means that no ranks were
        # launched here. The share writer writes this node's part of a checkpoint.
        self._survey = SnapshotSurvey(self.shm, ranks=(), world_size=spec.world_size, generation=-1)
        self._shares = self._make_share_writer()
        notify_from_thread = partial(asyncio.get_running_loop().call_soon_threadsafe, self._changed)
        self.store = CopyStore(
            self.shm,
            partial(make_folders, self._mark),
            notify_from_thread,
            spec.resources.memory_gb * 2**30,
        )
        self.port = PeerServer(address, SnapshotInbox().receive)
        # A connection from the training node, which shows when that node's agent has ended.
        self._lifeline = LifelineWatch(self.port, notify_from_thread)
        if self._problem is None:
            self.store.serve(self.port)
            serve_snapshots(self.port, MemorySource(self.shm))
            serve_sketches(self.port, self.shm)
        self._closed = asyncio.Event()
        loops = (
            self.port.serve(),
            self._watch_memory(),
            self._serve_jobs(),
            self._exit_without_leader(),
        )
        self._tasks = [asyncio.create_task(loop) for loop in loops]

    async def follow(self, term: int) -> FollowResponse:
        """Accept the coordinator of ``term`` as the leader, and return the state that we keep."""
        previous_term = self.leader.term
        # ``max`` keeps ``accept`` from raising for a coordinator with an outdated term. The
        # response shows it the higher term instead.
        self.leader.accept(max(term, previous_term))
        state = self.keeper.kept.state
        # ``needs_copy`` means that the job is to resume from the copies on this node. An earlier
        # holder may have left them, and another node may be fetching them, so they must not change.
        if state and state.group.membership.needs_copy:
            async with self._seal_lock:
                await self._seal()
        return FollowResponse(
            self.status(), previous_term, self.keeper.kept.state, self.keeper.kept.stamp
        )

    async def poll(self, term: int, version: int, heartbeat_s: float) -> AgentStatus:
        """Return the status at the next change after ``version``, or after ``heartbeat_s``."""
        self.leader.accept(term)
        if self.version <= version:
            self._wake_poll.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake_poll.wait(), heartbeat_s)
        return self.status()

    async def apply(
        self, term: int, order: AgentOrder[Any], state: SavedGroup | StateStamp | None = None
    ) -> Any:
        """Keep the coordinator's state, and carry out the order if it concerns a copy holder."""
        self.leader.accept(term)
        if state is not None:
            self.keeper.update(state)
            # If the write fails, the state is still in memory. The file matters only if the
            # coordinator and this process die together.
            with contextlib.suppress(OSError):
                self.keeper.write()
        match order:
            case AdoptActiveNodes():
                return await self._adopt(order)
            case WriteShare():
                return await self._write_share(order)
            case AbandonShare(step):
                self._shares.abandon(step)
            case CloseAgent():
                await self._close()
        return None

    def status(self) -> AgentStatus:
        """Return the status of a node without ranks: the copies that it holds, and its problems."""
        # If a cleanup script has removed our folder in /dev/shm, another user may have taken its
        # name. We must not trust that user's files.
        steps = self.store.list_steps() if is_own_folder(self.shm.parent) else []
        return AgentStatus(
            index=self.index,
            incarnation=self.incarnation,
            version=self.version,
            ready=False,
            problem=self._problem,
            generation=-1,
            stopped=True,
            ranks=(),
            own_snapshots=(),
            staged={},
            pinned={},
            metrics={},
            at=time.time(),
            copies=self._survey.copies,
            sketches=self._survey.sketches,
            replica_samples=self._survey.samples.digests,
            saving=self._shares.progress,
            # Until the first ``AdoptActiveNodes``, report a wrong hash on purpose. The coordinator
            # then sends that order, which seals the copies, before it uses them.
            active_nodes_hash=self.spec.active_nodes_hash
            if self._adoption
            else NO_ACTIVE_NODES_HASH,
            peer_address=self.port.address,
            copy=CopyStatus(
                max(steps, default=0),
                problem=self.store.shortage,
                sender_end=self._lifeline.find_end(),
            ),
        )

    def _changed(self) -> None:
        self.version += 1
        self._wake_poll.set()

    def _make_share_writer(self) -> ShareWriter:
        check_mount = partial(require_mounted, self.spec.storage_url, is_claimed=True)
        return ShareWriter(self.spec, self.index, self.shm, check_mount)

    async def _seal(self) -> None:
        """Stop taking new steps and list the copies, unless ``_adopt`` has already done so."""
        if self._adoption is None:
            await asyncio.to_thread(self.store.seal)
            await self._survey.take(generation=-1, saving=None, received=())

    async def _adopt(self, order: AdoptActiveNodes) -> AgentStatus:
        """Stop taking new steps, and learn from the newest order which nodes are active now."""
        async with self._seal_lock:
            await self._seal()
            if self._adoption is None or order.stamp > self._adoption.stamp:
                self._adoption = order
            # ``lineup`` has the indexes of the active nodes, and ``newcomers`` describes those that
            # have joined since the group's start. The share writer depends on the active nodes.
            if self._adoption.lineup != self.spec.active_indexes:
                places = (*self.spec.nodes, *self._adoption.newcomers)
                by_index = {place.index: place for place in places}
                nodes = tuple(by_index[index] for index in self._adoption.lineup)
                self.spec = replace(self.spec, nodes=nodes)
                self._shares = self._make_share_writer()
            self._changed()
        return self.status()

    async def _write_share(self, order: WriteShare) -> list[NodeShare]:
        """Write the copies as a checkpoint.

        The share writer reads a rank's snapshot from one of the rank's slots. So we link each copy
        to the file name of slot 0, which takes no memory.
        """
        for rank in range(self.spec.world_size):
            with contextlib.suppress(OSError):  # then the writer fetches the snapshot
                os.link(copy_path(self.shm, rank, order.step), slot_path(self.shm, rank, 0))
        return await self._shares.write(order)

    async def _watch_memory(self) -> None:
        """Give up the copies once memory is short. We poll, because a full tmpfs sends no event."""
        percent = fullest_percent(self.shm)
        while percent < FULL_PERCENT:
            await asyncio.sleep(MEMORY_POLL_S)
            percent = fullest_percent(self.shm)
        await asyncio.to_thread(
            self.store.give_way, f"its memory or its shared memory is {percent:.0f} % full"
        )

    async def _serve_jobs(self) -> None:
        """Answer jobs that need our memory. See ``keepstep.snapshot.writing.memory_reclaim``."""
        try:
            server = await asyncio.start_unix_server(self._answer_job, sock=listen_for_jobs())
            with contextlib.closing(server):
                await self._closed.wait()
        except OSError as error:
            self._problem = self._problem or f"it could not give way to jobs: {error}"
            self._changed()

    async def _answer_job(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Give up the copies if a job on this machine needs more bytes than are free.

        The job waits until we close the connection. ``give_way`` still keeps the newest step, so we
        close the connection only when the coordinator has closed this holder, or at the timeout.
        """
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(2 * WAIT_S):
                (wanted_bytes,) = REQUEST.unpack(await reader.readexactly(REQUEST.size))
                if wanted_bytes <= self._count_free_bytes(self.shm.parent):
                    return  # the machine has enough, so the job has hit a limit of its own
                if self.store.shortage is None:  # we have not given way yet
                    await asyncio.to_thread(self.store.give_way, "a job needs its memory")
                await self._closed.wait()

    async def _exit_without_leader(self) -> None:
        await self.leader.wait_until_lost()
        try:
            await self._close()
        finally:
            os._exit(0)

    async def _close(self) -> None:
        await asyncio.to_thread(self.store.seal)
        await asyncio.to_thread(remove_folders, f"{self.spec.key}.{self.index}")
        self._closed.set()
