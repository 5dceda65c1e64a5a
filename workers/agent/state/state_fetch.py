"""Gets the state of a generation ready while its ranks start.

Ranks wait for the file ``restore-pending`` to go before they read their state. It goes only when
every node is done. Until then no rank takes a snapshot, so nothing that another node fetches is
overwritten, and older steps remain in case this one fails.

In a ``FetchPlan``, ``own`` lists the sources of the rank-local state, and ``shared`` those of the
replicated state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.state.tree import StateError
from workers.contract.agent_messages import (
    FetchPlan,
    FetchStatus,
    LocalStateSource,
    RebuildPlan,
    RestoreOrder,
    SnapshotHolder,
)
from workers.contract.group_spec import GroupSpec
from workers.replication.fetcher import FetchRequest, SnapshotFetcher
from workers.replication.parity_rebuild import ParitySource
from workers.replication.sketches import ReadSketch, fetch_sketch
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
