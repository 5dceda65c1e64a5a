"""Copy checkpoints from storage into a node's shared memory.

A copy has no time limit here. ``tick`` shows its progress, and the coordinator notices a stall.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from workers.agent.storage_probe import StorageProbe
from workers.checkpoint.catalog import stage_checkpoint, staged_name, unstage_checkpoint
from workers.checkpoint.sketches import deliver_sketches
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.system.background import run_in_thread

SKETCHES_S = 10.0  # then the ranks start without them


class CheckpointStager:
    """Loads checkpoints for a node's ranks, and frees them after the restore.

    ``problem_by_url``: checkpoint URL -> why it cannot be restored here, None if it is ready.
    """

    def __init__(
        self,
        shm: Path,
        ranks: Sequence[int],
        world_size: int,
        probe: StorageProbe,
        tick: Callable[[int], None],
    ) -> None:
        self._probe = probe
        self._shm = shm
        self._ranks = ranks
        self._world_size = world_size
        self._tick = tick
        self._in_progress: set[str] = set()
        self.problem_by_url: dict[str, CheckpointProblem | None] = {}

    async def load(self, url: str) -> bool:
        """Copy the ranks' part of a checkpoint into shared memory, and verify it.

        The outcome goes into ``problem_by_url``. Tries again if storage failed before. Returns
        False if there was nothing to do.
        """
        earlier_problem = self.problem_by_url.get(url)
        if earlier_problem is not None and earlier_problem.why is RestoreRejection.UNREADABLE:
            del self.problem_by_url[url]
        if url in self.problem_by_url or url in self._in_progress:
            return False
        self._in_progress.add(url)
        try:
            await self._deliver_sketches(url)
            problem = await run_in_thread(
                stage_checkpoint,
                url,
                self._shm,
                staged_name(url),
                self._ranks,
                self._world_size,
                self._tick,
            )
            seems_damaged = problem is not None and problem.why is RestoreRejection.DAMAGED
            # In an outage of storage, a good checkpoint can look damaged.
            if seems_damaged and not await self._probe.passes():
                problem = CheckpointProblem(RestoreRejection.UNREADABLE, str(self._probe.problem))
            self.problem_by_url[url] = problem
        finally:
            self._in_progress.discard(url)
        return True

    async def _deliver_sketches(self, url: str) -> None:
        """Copy the checkpoint's sketches into shared memory, if possible.

        A sketch is a sample with which a rank verifies its first step after the resume.
        """
        # The restore works without sketches. A rank that lacks one says so when it reports the
        # result of its verification.
        with contextlib.suppress(Exception):
            await run_in_thread(deliver_sketches, url, self._shm, self._ranks, limit_s=SKETCHES_S)

    async def clear(self) -> None:
        """Free the memory after the ranks have restored."""
        for url in list(self.problem_by_url):
            self.problem_by_url.pop(url, None)  # first, so that no restart counts on it any more
            await asyncio.to_thread(unstage_checkpoint, self._shm, staged_name(url))
