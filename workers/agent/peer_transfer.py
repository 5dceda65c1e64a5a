"""Copy snapshots between nodes: make memory checkpoints, send parts to other agents, and complete our own snapshots from theirs.

At most one fetch runs at a time, and none while ranks start. Everything from another node is verified before use. Copies from a generation
that no longer runs are deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

from keepstep.snapshot.room import free_bytes
from keepstep.snapshot.slots import Header
from keepstep.snapshot.tree import StateError
from workers.checkpoint import peer_copies
from workers.checkpoint.peer_copies import OWN, SHARED
from workers.contract.agent_messages import Fetch, Offer
from workers.contract.group_spec import GroupSpec

UNREACHABLE_S = 30.0  # how long we retry an unreachable agent
RETRY_S = 0.5

T = TypeVar("T")


class Peer(Protocol):
    """Another agent, or this one. Raises ConnectionError, StateError, OSError."""

    async def offer(self, rank: int, step: int, part: str) -> Offer | None: ...
    async def give(self, name: str, at: int, size: int) -> Any: ...


@dataclass
class PeerTransfer:
    """``is_running(generation)`` returns whether that generation runs here now. ``fetched(ranks, step)`` is called after each fetch, with
    None as step if it failed."""

    shm: Path
    index: int
    spec: GroupSpec
    peer: Callable[[int], Peer]
    is_running: Callable[[int], bool]
    fetched: Callable[[Sequence[int], int | None], Awaitable[None]]
    unfetched: dict[int, str] = field(default_factory=dict)  # step -> why its snapshots cannot be completed
    gathered: int | None = None  # step of which this node has verified copies of all ranks
    _fetch: asyncio.Task[None] | None = None
    _fetching: int | None = None

    @property
    def ranks(self) -> tuple[int, ...]:
        return self.spec.ranks_on(self.index)

    # calls from other agents

    async def offer(self, rank: int, step: int, part: str) -> Offer | None:
        return await asyncio.to_thread(peer_copies.offer, self.shm, self.ranks, self.spec.resources.processes_per_node, rank, step, part)

    async def give(self, name: str, at: int, size: int) -> Any:
        return await asyncio.to_thread(peer_copies.read, self.shm, name, at, size)

    # memory checkpoints

    async def copy(self, step: int, generation: int, complete: int | None) -> str | None:
        """Copy this node's pinned snapshots of ``step``. Returns None if successful, else the reason.

        ``complete``: the newest memory checkpoint that all nodes have."""
        await asyncio.to_thread(self.drop, {step, complete})
        try:
            whole, own = peer_copies.sizes(self.shm, self.ranks, step)
            free = await asyncio.to_thread(free_bytes, self.shm)
            if free < 2 * whole + own:  # leave room for a third slot or a staged checkpoint
                return f"a copy needs {whole + own} bytes and {whole} to spare, but only {free} are free; give the node more memory"
            paths = await asyncio.to_thread(peer_copies.copy_slots, self.shm, self.ranks, step, lambda: self.is_running(generation))
        except (StateError, OSError) as error:
            self.drop({complete})
            return str(error)
        return self._publish(paths, generation, {complete})

    async def guard(self, step: int, generation: int, complete: int | None) -> str | None:
        """Store the own state of the previous node's ranks, from that node's copies of ``step``."""
        neighbor = self.spec.neighbor(self.index, -1)
        paths = []
        try:
            for rank in self.spec.ranks_on(neighbor):
                paths.append((await self._copy_own(rank, step, neighbor))[0])
        except (StateError, OSError) as error:
            self.drop({complete})
            return str(error)
        return self._publish(paths, generation, {complete})

    async def _copy_own(self, rank: int, step: int, node: int) -> tuple[Path, Header]:
        """Receive a rank's own state as an unpublished copy."""
        peer = self._peer(node)
        offered = await peer.offer(rank, step, OWN)
        if offered is None:
            raise StateError(f"there is no sound copy of rank {rank} at step {step}")
        header = peer_copies.header_of(offered)
        path = peer_copies.new_copy_path(self.shm, rank, step)
        await asyncio.to_thread(peer_copies.begin, path, header, whole=False)
        await self._transfer(peer, offered, path, header, OWN)
        if not await asyncio.to_thread(peer_copies.finish, path, header, [OWN]):
            raise StateError(f"rank {rank}'s own state of step {step} was damaged during the transfer")
        return path, header

    def _publish(self, paths: Sequence[Path], generation: int, keep: set[int | None]) -> str | None:
        if not self.is_running(generation):
            self.drop(keep)
            return f"generation {generation} has ended"
        peer_copies.publish(paths)
        return None

    def drop(self, keep: set[int | None]) -> None:
        """Remove all memory checkpoints except ``keep``."""
        peer_copies.drop_copies(self.shm, lambda step: step in keep)

    def start_from(self, step: int) -> None:
        """Prepare for a generation that restores ``step``: remove newer copies, and older ones that only fill the memory."""
        self.unfetched, self.gathered = {}, None
        obsolete = self._of_other_lineups() - {step}
        peer_copies.drop_copies(self.shm, lambda known: known <= step and known not in obsolete)

    def drop_other_lineups(self) -> None:
        """Remove the snapshots that were set aside, once the ranks have taken newer ones."""
        obsolete = self._of_other_lineups()
        peer_copies.drop_copies(self.shm, lambda known: known not in obsolete)

    def _of_other_lineups(self) -> set[int]:
        ranks, world_size = self.ranks, self.spec.world_size
        return {c.step for c in peer_copies.copies(self.shm) if c.world_size != world_size or (c.whole and c.rank not in ranks)}

    # restoring

    async def fetch(self, step: int, fetches: Sequence[Fetch], gather: bool = False) -> None:
        """Start to complete the snapshots of ``step``, unless that is in progress or has failed. The result is in ``fetched`` or
        ``unfetched``. ``gather``: collect copies of all ranks instead."""
        if step == self._fetching or step in self.unfetched:
            return
        own = [f for f in fetches if gather or f.rank in self.ranks]
        if own:
            await self.end_fetch()
            self._fetching = step
            self._fetch = asyncio.create_task(self._fetch_all(step, own, gather))

    async def end_fetch(self) -> None:
        """Cancel the current fetch and wait for its end."""
        if self._fetch is not None:
            self._fetch.cancel()
            await asyncio.wait({self._fetch})
        self._fetch, self._fetching = None, None

    async def _fetch_all(self, step: int, fetches: Sequence[Fetch], gather: bool) -> None:
        try:
            if gather:
                await self._gather(step, fetches)
            else:
                for fetch in fetches:
                    await self._make_whole(step, fetch)
        except (StateError, OSError) as error:
            self.unfetched[step] = str(error)
        except Exception as error:
            self.unfetched[step] = f"{type(error).__name__}: {error}"
        await self.fetched([f.rank for f in fetches], None if step in self.unfetched else step)

    async def _gather(self, step: int, fetches: Sequence[Fetch]) -> None:
        """Get the own state of all old ranks, and each part of the shared state once."""
        per_node = self.spec.resources.processes_per_node
        here = await _finish_in_thread(peer_copies.verified_copies, self.shm, step, len(fetches))
        owns, shared = {h.rank for h in here}, {h.rank % per_node for h in here if h.complete}
        for fetch in fetches:
            whole = fetch.rank < per_node and fetch.rank not in shared
            if whole or fetch.rank not in owns:
                path, header = await self._from_any(fetch.own, partial(self._copy_own, fetch.rank, step))
                if whole:
                    await self._from_any(fetch.shared, partial(self._take_shared, rank=fetch.rank, step=step, path=path, header=header))
                peer_copies.publish([path])
        self.gathered = step

    async def _make_whole(self, step: int, fetch: Fetch) -> None:
        slot = await asyncio.to_thread(peer_copies.repairable, self.shm, fetch.rank, step)
        if slot is None:
            slot = await self._from_any(fetch.own, lambda node: self._take_own(node, fetch.rank, step))
        path, header = slot
        if fetch.shared:
            await self._from_any(fetch.shared, lambda node: self._take_shared(node, fetch.rank, step, path, header))
        elif not await _finish_in_thread(peer_copies.finish_unshared, path, header):
            raise StateError(f"no node has the shared state of rank {fetch.rank}")

    async def _take_own(self, node: int, rank: int, step: int) -> tuple[Path, Header]:
        peer = self._peer(node)
        offered = await peer.offer(rank, step, OWN)
        if offered is None:
            raise StateError(f"node {node} has no sound copy of rank {rank}'s own state")
        path, header = await _finish_in_thread(peer_copies.take_slot, self.shm, rank, peer_copies.header_of(offered))
        await self._transfer(peer, offered, path, header, OWN)
        if not await _finish_in_thread(peer_copies.sound, path, header, OWN):
            raise StateError(f"rank {rank}'s own state was damaged during the transfer from node {node}")
        return path, header

    async def _take_shared(self, node: int, rank: int, step: int, path: Path, header: Header) -> None:
        peer = self._peer(node)
        offered = await peer.offer(rank, step, SHARED)
        if offered is None:
            raise StateError(f"node {node} has no sound replica for rank {rank}")
        await self._transfer(peer, offered, path, header, SHARED)
        if not await _finish_in_thread(peer_copies.finish, path, header, [OWN, SHARED]):
            raise StateError(f"the data from node {node} for rank {rank} does not match its checksum")

    async def _transfer(self, peer: Peer, offered: Offer, path: Path, header: Header, part: str) -> None:
        """Receive all pieces of a part. Requests the next piece while writing the current one."""
        transfers = peer_copies.pieces(peer_copies.header_of(offered), header, part)

        def ask(at: int) -> asyncio.Future[Any]:
            source, _, size = transfers[at]
            return asyncio.ensure_future(peer.give(offered.name, source, size))

        next_piece = ask(0)
        try:
            for at, (_, target, _) in enumerate(transfers):
                data = await next_piece
                if at + 1 < len(transfers):
                    next_piece = ask(at + 1)
                await _finish_in_thread(peer_copies.put, path, target, data)
        finally:
            next_piece.cancel()

    def _peer(self, node: int) -> Peer:
        return self if node == self.index else self.peer(node)

    async def _from_any(self, nodes: Sequence[int], take: Callable[[int], Awaitable[T]]) -> T:
        """Return the result of the first node that succeeds. Retries unreachable nodes. Raises StateError with all reasons."""
        problems: dict[int, str] = {}
        until = time.monotonic() + UNREACHABLE_S
        while True:
            for node in nodes:
                if node not in problems:
                    try:
                        return await take(node)
                    except ConnectionError as error:
                        if time.monotonic() > until:
                            problems[node] = str(error)
                    except (StateError, OSError) as error:
                        problems[node] = str(error)
            if len(problems) == len(nodes):
                raise StateError("; ".join(problems.values()) or "no node has it")
            await asyncio.sleep(RETRY_S)


async def _finish_in_thread(work: Callable[..., T], *args: Any) -> T:
    """Run ``work`` in a thread. A cancelled caller still waits for it, so that nothing is written later."""
    task = asyncio.ensure_future(asyncio.to_thread(work, *args))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        with contextlib.suppress(BaseException):
            await asyncio.wait({task})
        raise
