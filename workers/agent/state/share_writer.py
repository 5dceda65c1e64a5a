"""Writes this node's share of a checkpoint from pinned snapshots, and reads it back.

A thread writes while training continues. For a final checkpoint, the node may first fetch
snapshots: its own, or those of an absent node, whose share it then writes too. The order's
*repairs* say which node fetches what.

Only one write at a time has a caller that waits for it. An abandoned write stops at its next piece.
If storage hangs, it cannot stop, so we allow at most MAX_HANGING of those.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.snapshot.checkpoint_format import FOLDER, FileEntry, NodeShare, folder_name
from keepstep.snapshot.slots import iter_headers
from keepstep.state.tree import StateError
from workers.agent.state.state_fetch import build_fetch_request
from workers.checkpoint.catalog import verify_checkpoint
from workers.checkpoint.writer import write_share
from workers.contract.agent_messages import CheckpointProblem, FetchPlan
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import SaveProgress
from workers.contract.orders import WriteShare
from workers.replication.fetcher import SnapshotFetcher
from workers.replication.sketches import store_sketches
from workers.system.background import BoundedExecutor, run_in_thread, start_thread

MAX_HANGING = 2  # abandoned writes that still wait for storage
MAX_READING = 4  # read-backs at a time, those that hang included
SKETCH_POLL_S = 0.5
SKETCH_WRITE_S = 10.0


class ShareWrite:
    """A write in progress.

    ``abandoned`` releases its caller at once and ends the write at its next piece.
    """

    def __init__(self, order: WriteShare, tick: Callable[[int], None]) -> None:
        self._tick = tick
        self.order = order
        self.progress = SaveProgress(order.step, 0, 0)
        self.abandoned = asyncio.Event()
        self.done = False
        self.work: asyncio.Task[list[NodeShare]] | None = None

    def can_join(self, order: WriteShare) -> bool:
        """Return whether this write goes on, and differs from ``order`` at most in its repairs."""
        return replace(self.order, repairs=order.repairs) == order and not self.abandoned.is_set()

    def report_progress(self, count: int, total: int) -> None:
        """Record how many bytes are written.

        Called by the writing thread. Raises StateError to stop an abandoned write.
        """
        if self.abandoned.is_set():
            raise StateError("the coordinator abandoned the write")
        self.progress = SaveProgress(self.progress.step, count, total)
        self._tick(count)


class ShareWriter:
    """Writes one node's share of each checkpoint, which is the state of its ranks."""

    def __init__(
        self,
        spec: GroupSpec,
        index: int,
        shm: Path,
        require_mounted: Callable[[], None] = lambda: None,
        tick: Callable[[int], None] = lambda size: None,
    ) -> None:
        self._tick = tick
        self._require_mounted = require_mounted
        self._spec = spec
        self._index = index
        self._shm = shm
        self._writing: ShareWrite | None = None
        self._late_sketches: asyncio.Task[None] | None = None
        self._reads = BoundedExecutor(MAX_READING)
        self.hanging_writes: list[ShareWrite] = []  # abandoned, but still waiting for storage

    @property
    def progress(self) -> SaveProgress | None:
        """Return the progress of the current write; None if there is none."""
        return self._writing.progress if self._writing else None

    async def write(self, order: WriteShare) -> list[NodeShare]:
        """Write the shares, or join the same write if an earlier coordinator started it.

        Raises StateError, OSError.
        """
        current = self._writing
        if current is not None and current.can_join(order):
            shares = await self._wait_for(current)
            # If the repairs differ, a node was lost meanwhile, and we must write again.
            if current.order == order:
                return shares
        # Each abandoned write that hangs in storage still occupies a thread, so limit their number.
        self.hanging_writes = [write for write in self.hanging_writes if not write.done]
        if len(self.hanging_writes) >= MAX_HANGING:
            url = self._spec.storage_url
            raise TimeoutError(
                f"{len(self.hanging_writes)} earlier writes still wait for {url}; "
                "KeepStep retries when it responds"
            )
        writing = ShareWrite(order, self._tick)
        self._writing = writing
        writing.work = asyncio.create_task(run_in_thread(self._write, writing))
        return await self._wait_for(writing)

    async def _wait_for(self, writing: ShareWrite) -> list[NodeShare]:
        """Return the result of a write. Raises StateError as soon as it is abandoned."""
        work = writing.work
        assert work is not None
        abandoned = asyncio.create_task(writing.abandoned.wait())
        try:
            await asyncio.wait({work, abandoned}, return_when=asyncio.FIRST_COMPLETED)
            if not work.done():
                if writing not in self.hanging_writes:
                    self.hanging_writes.append(writing)
                # No one awaits the task now. Retrieve its exception, or asyncio would log it.
                work.add_done_callback(lambda task: task.cancelled() or task.exception())
                raise StateError("the write was abandoned")
            return work.result()
        finally:
            abandoned.cancel()
            if self._writing is writing:
                self._writing = None

    async def add_sketches(self, order: WriteShare, is_training: Callable[[], bool]) -> None:
        """Add the ranks' sketches, against which a resume is verified, to a written share.

        A sketch samples a rank's state before and after the step that follows the checkpoint. If a
        rank has not finished that step yet, its sketch follows in the background.
        """
        spec = self._spec
        ranks = spec.ranks_on(self._index)
        checkpoint_name = folder_name(order.step, spec.attempt, order.generation)
        url = f"{spec.storage_url}/{FOLDER}/{checkpoint_name}"

        async def store(stored_count: int) -> int:
            return await run_in_thread(
                store_sketches,
                self._shm,
                url,
                order.step,
                ranks,
                stored_count,
                limit_s=SKETCH_WRITE_S,
            )

        async def store_late(stored_count: int) -> None:
            with contextlib.suppress(Exception):
                while stored_count < len(ranks) and is_training():
                    await asyncio.sleep(SKETCH_POLL_S)
                    stored_count = await store(stored_count)

        # Stop waiting for the sketches of the previous checkpoint.
        if self._late_sketches is not None:
            self._late_sketches.cancel()
        with contextlib.suppress(Exception):  # the checkpoint is valid without them
            stored_count = await store(0)
            self._late_sketches = asyncio.create_task(store_late(stored_count))

    async def verify(self, url: str, files: Sequence[FileEntry]) -> CheckpointProblem | None:
        """Read files of a checkpoint back.

        Raises TimeoutError if too many earlier reads still wait for storage.
        """
        return await asyncio.wrap_future(self._reads.begin(self._verify, url, files))

    def _verify(self, url: str, files: Sequence[FileEntry]) -> CheckpointProblem | None:
        problem = verify_checkpoint(url, files, self._tick)
        if problem is not None:
            self._require_mounted()  # on an unmounted disk, missing files would look like damage
        return problem

    def abandon(self, step: int) -> None:
        if self._writing is not None and self._writing.progress.step == step:
            self._writing.abandoned.set()

    def _write(self, writing: ShareWrite) -> list[NodeShare]:
        """Write this node's share, and those of absent nodes that the order assigns to it.

        A repair names such a node, or this one, and the snapshots that we must fetch first.
        """
        spec = self._spec
        order = writing.order
        repairs = [repair for repair in order.repairs if repair.writer == self._index]
        # A node without training ranks has no share of its own.
        candidates = dict.fromkeys((self._index, *(repair.node for repair in repairs)))
        nodes = [node for node in candidates if spec.ranks_on(node)]
        try:
            self._require_mounted()
            writes_for_absent_node = any(repair.node != self._index for repair in repairs)
            if writes_for_absent_node:
                # Make room in shared memory for that node's snapshots. This is the final
                # checkpoint, so no rank needs our other steps again.
                self._free_all_steps_except(order.step)
            self._fetch(writing, [fetch for repair in repairs for fetch in repair.fetches])
            shares = [self._write_share_of(node, writing) for node in nodes]
            self._require_mounted()  # the disk may have been unmounted during the write
            return shares
        finally:
            writing.done = True

    def _write_share_of(self, node: int, writing: ShareWrite) -> NodeShare:
        spec = self._spec
        order = writing.order
        return write_share(
            self._shm,
            spec.storage_url,
            order.step,
            spec.attempt,
            order.generation,
            spec.positions[node],
            spec.training_nodes,
            spec.ranks_on(node),
            writing.report_progress,
        )

    def _free_all_steps_except(self, step: int) -> None:
        """Free this node's other steps, so that an absent node's snapshots fit.

        No rank will use them again.
        """
        for *_, path, header in iter_headers(self._shm, self._spec.ranks_on(self._index)):
            if header.step != step:
                path.unlink(missing_ok=True)

    def _fetch(self, writing: ShareWrite, fetches: Sequence[FetchPlan]) -> None:
        """Fetch the missing snapshots into this node's slots, all at once.

        Fetched bytes count as progress of the write. Otherwise a large rebuild would look like
        storage that hangs.
        """
        fetcher = SnapshotFetcher(self._shm, lambda _: writing.report_progress(0, 0))
        requests = (
            build_fetch_request(writing.order.step, self._spec.world_size, fetch)
            for fetch in fetches
        )
        try:
            calls = [start_thread(fetcher.complete_slot, request) for request in requests]
            for call in calls:
                call.result()
        finally:
            fetcher.cancel()
