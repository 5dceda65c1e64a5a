"""Gets a generation's state into the node's memory: from other nodes, or from a checkpoint.

During a fetch, ranks wait for the file ``restore-pending`` to go. It goes only when every node is
done. Until then no rank takes a snapshot, so nothing that another node fetches is overwritten, and
older steps remain in case this one fails. In a ``FetchPlan``, ``own`` lists the sources of the
rank-local state, and ``shared`` those of the replicated state.

A copy has no time limit here. ``tick`` shows its progress, and the coordinator notices a stall.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.state.tree import StateError
from workers.agent.node_context import StorageProbe
from workers.checkpoint.catalog import stage_checkpoint, staged_name, unstage_checkpoint
from workers.contract.agent_messages import (
    CheckpointProblem,
    FetchPlan,
    FetchStatus,
    LocalStateSource,
    RebuildPlan,
    RestoreOrder,
    RestoreRejection,
    SnapshotHolder,
)
from workers.contract.group_spec import GroupSpec
from workers.replication.fetcher import FetchRequest, SnapshotFetcher
from workers.replication.parity_rebuild import ParitySource
from workers.replication.sketches import ReadSketch, deliver_sketches, fetch_sketch
from workers.replication.sources import PeerSource, ReplicaSource, SnapshotSource
from workers.system.background import run_in_thread

MAX_PARALLEL_FETCHES = 16  # each takes a thread


class StateFetch:
    """Verifies the chosen step, and fetches what is missing or damaged.

    ``status``: None unless ranks wait. ``changed`` is called when a fetch has ended.
    """

    def __init__(
        self,
        shm: Path,
        spec: GroupSpec,
        changed: Callable[[], None],
        tick: Callable[[int], None] = lambda size: None,
    ) -> None:
        self._tick = tick
        self._shm = shm
        self._spec = spec
        self._notify_change = changed
        self.status: FetchStatus | None = None
        self._fetcher = SnapshotFetcher(shm)
        self._task: asyncio.Task[None] | None = None
        self._fetches: Sequence[FetchPlan] | None = None

    def hold_ranks(self) -> None:
        """Make the ranks that start next wait before they read their state."""
        NodeFiles(self._shm).restore_pending().touch(0o600)
        self.status = FetchStatus()

    def release_ranks(self) -> None:
        self.cancel()
        NodeFiles(self._shm).restore_pending().unlink(missing_ok=True)
        self.status = None

    def start(self, restore: RestoreOrder, fetches: Sequence[FetchPlan]) -> None:
        """Begin to fetch, unless that has ended or runs with the same sources."""
        is_pending = self.status == FetchStatus()  # the ranks wait, and there is no outcome yet
        if is_pending and fetches != self._fetches:
            self.cancel()
            # A cancelled fetcher writes nothing anymore, so the new sources need a new one.
            self._fetcher = SnapshotFetcher(self._shm, self._tick)
            self._fetches = fetches
            self._task = asyncio.create_task(self._fetch(self._fetcher, restore, fetches))

    def cancel(self) -> None:
        """End the fetch. Nothing is written after this call."""
        self._fetcher.cancel()
        if self._task is not None:
            self._task.cancel()
        self._task = None
        self._fetches = None

    async def _fetch(
        self, fetcher: SnapshotFetcher, restore: RestoreOrder, fetches: Sequence[FetchPlan]
    ) -> None:
        """Complete all snapshots, and set ``status``."""
        threads = asyncio.Semaphore(MAX_PARALLEL_FETCHES)

        async def complete(fetch: FetchPlan) -> bool:
            async with threads:
                return await run_in_thread(
                    partial(self._complete_snapshot, fetcher, restore, fetch)
                )

        try:
            from_peers = any(await asyncio.gather(*map(complete, fetches)))
            self.status = FetchStatus(done=True, from_peers=from_peers)
        except Exception as error:
            fetcher.cancel()  # stop the other threads
            is_explained = isinstance(error, StateError | OSError)
            problem = str(error) if is_explained else f"{type(error).__name__}: {error}"
            self.status = FetchStatus(problem=problem)
        self._notify_change()

    def _complete_snapshot(
        self, fetcher: SnapshotFetcher, restore: RestoreOrder, fetch: FetchPlan
    ) -> bool:
        """Verify one rank's snapshot, and fetch what it lacks. Return whether it had to fetch."""
        step = restore.step
        # ``world_size`` is set if another number of ranks saved the state. Their snapshots fit no
        # slot (a rank's snapshot buffer) of the new ranks, so we keep them as separate copies. A
        # copy includes the replicated state only if the plan lists sources for it.
        if restore.world_size is not None:
            request = build_fetch_request(step, restore.world_size, fetch, whole=bool(fetch.shared))
            return fetcher.complete_copy(request)
        request = build_fetch_request(step, self._spec.world_size, fetch)
        has_fetched = fetcher.complete_slot(request)
        # The ranks verify their resume against the sketch of the next step.
        if has_fetched and self._spec.restart.verification != "skip":
            addresses = [source.port for source in fetch.own if isinstance(source, SnapshotHolder)]
            fetch_sketch(self._shm, ReadSketch(fetch.rank, step), addresses)
        return has_fetched


def build_fetch_request(
    step: int, world_size: int, fetch: FetchPlan, whole: bool = True
) -> FetchRequest:
    """Return the request for the snapshot of ``fetch``.

    Without ``whole``, ask only for the rank-local state, and not for the replicated one.
    """

    def open_source(planned_source: LocalStateSource) -> SnapshotSource:
        match planned_source:
            case SnapshotHolder(_, rank, port):
                return ReplicaSource(PeerSource(port), rank)
            case RebuildPlan(holders, others):
                return ParitySource(holders, dict(others))

    return FetchRequest(
        step,
        world_size,
        fetch.rank,
        [*map(open_source, fetch.own)],
        [*map(open_source, fetch.shared)] if whole else None,
    )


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
