"""Write this node's share of a checkpoint from pinned snapshots, in a thread, while training continues. Read it back.

Only one write at a time has a caller that waits for it. An abandoned write stops at its next piece. If storage hangs, it cannot stop, so we
allow at most MAX_HANGING of those.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from keepstep.snapshot.format import FileEntry, NodeShare
from keepstep.snapshot.tree import StateError
from workers.checkpoint.catalog import verify
from workers.checkpoint.writer import write_share
from workers.contract.agent_messages import CheckpointProblem
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import SaveProgress
from workers.system.background import Calls, in_thread

MAX_HANGING = 2  # abandoned writes that still wait for storage
MAX_READING = 4  # read-backs at a time, those that hang included


class ShareWrite:
    """A write in progress. ``abandoned`` releases its caller at once and ends the write at its next piece."""

    def __init__(self, step: int, generation: int) -> None:
        self.progress = SaveProgress(step, 0, 0)
        self.generation = generation
        self.abandoned = asyncio.Event()
        self.done = False
        self.work: asyncio.Task[NodeShare] | None = None

    def report_progress(self, count: int, total: int) -> None:
        """Called by the writing thread. Raises StateError to stop an abandoned write."""
        if self.abandoned.is_set():
            raise StateError("the coordinator abandoned the write")
        self.progress = SaveProgress(self.progress.step, count, total)


class ShareWriter:
    """Writes the shares of one node."""

    def __init__(self, spec: GroupSpec, index: int, shm: Path) -> None:
        self._spec, self._index, self._shm = spec, index, shm
        self._writing: ShareWrite | None = None
        self._reads = Calls(MAX_READING)
        self.stuck: list[ShareWrite] = []  # abandoned, but still waiting for storage

    @property
    def progress(self) -> SaveProgress | None:
        """Return the progress of the current write; None if there is none."""
        return self._writing.progress if self._writing else None

    async def write(self, step: int, generation: int) -> NodeShare:
        """Write the share, or join the same write if an earlier coordinator started it. Raises StateError, OSError."""
        current = self._writing
        if current is not None and (current.progress.step, current.generation) == (step, generation) and not current.abandoned.is_set():
            return await self._wait_for(current)
        self.stuck = [w for w in self.stuck if not w.done]
        if len(self.stuck) >= MAX_HANGING:
            raise StateError(f"{len(self.stuck)} earlier writes still wait for {self._spec.storage_url}; KeepStep retries when it responds")
        writing = self._writing = ShareWrite(step, generation)
        writing.work = asyncio.create_task(self._write(writing))
        return await self._wait_for(writing)

    async def _wait_for(self, writing: ShareWrite) -> NodeShare:
        work = writing.work
        assert work is not None
        abandoned = asyncio.create_task(writing.abandoned.wait())
        try:
            await asyncio.wait({work, abandoned}, return_when=asyncio.FIRST_COMPLETED)
            if not work.done():
                if writing not in self.stuck:
                    self.stuck.append(writing)
                work.add_done_callback(lambda task: task.cancelled() or task.exception())  # mark its exception as retrieved
                raise StateError("the write was abandoned")
            return work.result()
        finally:
            abandoned.cancel()
            if self._writing is writing:
                self._writing = None

    async def verify(self, url: str, files: Sequence[FileEntry]) -> CheckpointProblem | None:
        """Read files of a checkpoint back. Raises TimeoutError if too many earlier reads still wait for storage."""
        return await asyncio.wrap_future(self._reads.begin(verify, url, files))

    def abandon(self, step: int) -> None:
        if self._writing is not None and self._writing.progress.step == step:
            self._writing.abandoned.set()

    async def _write(self, writing: ShareWrite) -> NodeShare:
        spec = self._spec
        checkpoint = (spec.storage_url, writing.progress.step, spec.attempt, writing.generation)
        place = (spec.positions[self._index], spec.training_nodes, spec.ranks_on(self._index))
        try:
            return await in_thread(write_share, self._shm, *checkpoint, *place, writing.report_progress)
        finally:
            writing.done = True
