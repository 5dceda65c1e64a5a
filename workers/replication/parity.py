"""Protect the own state of a group's other nodes: pull one stripe from each, and keep their XOR.

- Every block is verified before it enters a row. So a snapshot that is damaged or overwritten
  meanwhile fails, and gives no parity.
- A row stays as it is if its blocks have the same checksums as when the file was last written. Each
  write verifies some of these rows.
"""

from __future__ import annotations

import contextlib
import copy
import os
import threading
from collections.abc import Collection, Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass, replace
from pathlib import Path

import xxhash

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.formats.blocks import BLOCK, SUM
from keepstep.snapshot.formats.slots import COMPLETE, SectionKind, SlotHeader
from keepstep.state.tree import StateError
from workers.contract.agent_messages import ParityMember
from workers.replication.channel import PeerChannel
from workers.replication.parity_file import (
    HEAD,
    ParityFile,
    ParityHeader,
    drop_parity,
    iter_parity_files,
    read_description,
    read_parity_header,
    row_offset,
)
from workers.replication.sources import ReadRange, SectionAddress, SnapshotFound
from workers.replication.stripes import ParityStripe, ReadRows, lower_thread_priority, xor_into
from workers.system.background import start_thread

SCRUB = 32  # a row that never changes is verified once in this many writes of its file


class DamagedStripeError(StateError):
    """A covered snapshot does not match its checksums."""


@dataclass(frozen=True)
class _StripeStream:
    """A covered rank: the connection to its node, its stripe, and its verified own description."""

    channel: PeerChannel
    stripe: ParityStripe
    description: bytes

    def receive(self, row: int, target: memoryview) -> memoryview:
        """Receive a row's block into the start of ``target``, and return it.

        Raises StateError if it is damaged.
        """
        block = target[: self.stripe.size(row)]
        self.channel.receive_into(block)
        if xxhash.xxh3_64_digest(block) != self.stripe.checksum(row, self.description):
            raise _build_damage_error(self.stripe.header)
        return block


class ParityWriter:
    """A node's parity during one generation.

    ``members``: the other nodes of its group, by stripe. It keeps ``restored`` at first.
    """

    def __init__(
        self,
        shm: Path,
        members: Sequence[ParityMember] = (),
        world_size: int = 0,
        generation: int = 0,
        restored: int = 0,
    ) -> None:
        self._shm = shm
        self._members = members
        self._world_size = world_size
        self._generation = generation
        local_ranks = range(max((len(member.ranks) for member in members), default=0))
        self._files = [
            [ParityFile(NodeFiles(shm).parity(local, slot)) for slot in range(2)]
            for local in local_ranks
        ]
        self._shape = (world_size, len(members), len(local_ranks))
        self._kept = frozenset({restored})
        self._channels: set[PeerChannel] = set()
        self._writes: list[futures.Future[None]] = []  # of the newest step, by local rank
        self._interrupted = futures.Future[None]()
        # No file or channel is taken after ``interrupt`` has returned.
        self._lock = threading.Lock()
        self._reserving = threading.Lock()  # or all local ranks would count on the same free memory

    def take_over(self, before: ParityWriter, restored: int) -> None:
        """End the previous generation's parity, and discard what is incomplete or newer than
        ``restored``.

        Raises OSError. After a restore from memory, the files keep their pages and mappings,
        because new ones cost more than the parity itself.
        """
        before.interrupt()
        is_idle = all(write.done() for write in before._writes)
        if not (restored and self._files and is_idle and before._shape == self._shape):
            drop_parity(self._shm, lambda head: head.step <= restored)
            return
        # An old round may still call ``free_removed``.
        self._files = [[copy.copy(file) for file in pair] for pair in before._files]
        for path, _, head in iter_parity_files(self._shm):
            if head and head.step > restored:
                with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                    file.write(bytes(SUM))

    def keep(self, steps: Collection[int]) -> None:
        """Never touch the parity of ``steps``. That of other steps may be reused."""
        self._kept = frozenset(steps)

    def protect(self, step: int) -> None:
        """Write the parity of ``step``, for all local ranks at once.

        Blocks. Raises StateError, OSError, ConnectionError.
        """
        with self._lock:
            self._check()
            calls = [start_thread(self._protect, step, local) for local in range(len(self._files))]
            self._writes = calls
        for call in calls:
            futures.wait([call, self._interrupted], return_when=futures.FIRST_COMPLETED)
        self._check()
        for call in calls:
            call.result()

    def free_removed(self) -> None:
        """Free the memory of files that a cleaner has removed.

        Call it while nothing is being protected.
        """
        for pair in self._files:
            for file in pair:
                if not file.path.exists():
                    file.memory = memoryview(b"")

    def drop_other_sizes(self) -> None:
        """Free the parity of another number of ranks, even if it is kept.

        Call it once a newer step is safe.
        """
        with self._lock:
            for path, _, head in iter_parity_files(self._shm):
                if head and head.world_size != self._world_size and not self._interrupted.done():
                    path.unlink(missing_ok=True)

    def interrupt(self) -> None:
        """Make the current and all later calls of ``protect`` raise StateError at once."""
        with self._lock:
            if not self._interrupted.done():
                self._interrupted.set_result(None)
            for channel in self._channels:
                channel.interrupt()

    def _check(self) -> None:
        if self._interrupted.done():
            raise StateError(f"generation {self._generation} has ended")

    def _protect(self, step: int, local: int) -> None:
        lower_thread_priority()
        target = self._choose(step, local)
        if target is None:
            return
        with contextlib.ExitStack() as stack:
            feeds = [
                stack.enter_context(self._feed(step, local, n))
                for n, member in enumerate(self._members)
                if local < len(member.ranks)
            ]
            with self._lock:
                self._check()
                file = target.open()
                stack.callback(os.close, file)
                before = read_parity_header(file)
                os.pwrite(file, bytes(SUM), 0)
            headers = {feed.stripe.number: feed.stripe.header for feed in feeds}
            covered = tuple(map(headers.get, range(len(self._members))))
            writes = before.writes + 1 if before else 0
            head = ParityHeader(step, self._generation, self._world_size, covered, writes)
            sums = _find_unchanged_rows(file, before, feeds) if before else {}
            with self._reserving:
                target.reserve(file, head.end)
            _fill(target.memory, head, feeds, sums)
            with self._lock:
                self._check()
                target.memory[:HEAD] = head.pack()
        self._prepare(local, head.end)

    def _prepare(self, local: int, size: int) -> None:
        """Create the other file too.

        New pages are slow, and ranks skip snapshots during any long round but the first.
        """
        for other in self._files[local]:
            # The next round reports a lack of memory.
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                with self._lock:
                    self._check()
                    if other.path.exists():
                        continue
                    file = other.open()
                    stack.callback(os.close, file)
                with self._reserving:
                    other.reserve(file, size)

    def _choose(self, step: int, local: int) -> ParityFile | None:
        """Return the file to overwrite: the oldest that is not kept.

        None if ``step`` has its parity already.
        """
        heads = {file: file.head() for file in self._files[local]}
        ranks = tuple(
            member.ranks[local] if local < len(member.ranks) else None for member in self._members
        )
        if any(
            head and (head.step, head.world_size, head.ranks) == (step, self._world_size, ranks)
            for head in heads.values()
        ):
            return None
        ages = {
            file: (head.step, head.generation) if head else (-1, -1) for file, head in heads.items()
        }
        # By step; if the groups have changed, the restored step has parity of two generations.
        newest = dict(sorted(ages.values()))
        free = {
            file: age
            for file, age in ages.items()
            if age[0] not in self._kept or age[1] < newest[age[0]]
        }
        if not free:
            raise StateError(
                f"the parity of step {step} does not fit, because that of steps "
                f"{sorted(self._kept)} must stay"
            )
        return min(free, key=free.__getitem__)

    @contextlib.contextmanager
    def _feed(self, step: int, local: int, number: int) -> Iterator[_StripeStream]:
        member = self._members[number]
        address = SectionAddress(step, self._world_size, member.ranks[local], SectionKind.OWN)
        channel = PeerChannel.open(member.port)
        try:
            with self._lock:
                self._check()
                self._channels.add(channel)
            channel.send(ReadRange(address, 0, 0))
            # The same on all holders.
            header = replace(
                channel.receive(SnapshotFound).header, state=COMPLETE, pinned=False, sequence=0
            )
            channel.send(ReadRange(address, header.own_arrays, header.own_text))
            channel.receive(SnapshotFound)
            description = channel.receive_bytes(header.own_text)
            if xxhash.xxh3_64_intdigest(description) != header.own_xxh3:
                raise _build_damage_error(header)
            yield _StripeStream(
                channel, ParityStripe(header, number, len(self._members)), description
            )
        finally:
            with self._lock:
                self._channels.discard(channel)
                channel.close()


def _find_unchanged_rows(
    file: int, before: ParityHeader, feeds: Sequence[_StripeStream]
) -> dict[int, bytes]:
    """Return the checksums of the rows in the file that already have the blocks of ``feeds``, by
    row.
    """
    old = [
        (stripe, text)
        for stripe in before.stripes
        if (text := read_description(file, before, stripe))
    ]
    if len(old) < len(before.stripes):
        return {}
    sums = os.pread(file, before.rows * SUM, before.sums.start)
    return {
        row: sums[row * SUM : (row + 1) * SUM]
        for row in range(before.rows)
        if [stripe.checksum(row, text) for stripe, text in old]
        == [feed.stripe.checksum(row, feed.description) for feed in feeds]
    }


def _fill(
    memory: memoryview,
    head: ParityHeader,
    feeds: Sequence[_StripeStream],
    unchanged: dict[int, bytes],
) -> None:
    """Write everything but the head."""
    rows = [
        memory[row_offset(row) :][: max(feed.stripe.size(row) for feed in feeds)]
        for row in range(head.rows)
    ]
    sums = {
        row: known
        for row, known in unchanged.items()
        if (row - head.writes) % SCRUB or xxhash.xxh3_64_digest(rows[row]) == known
    }
    wanted = [row for row in range(len(rows)) if row not in sums]
    for feed in feeds:
        feed.channel.send(ReadRows(feed.stripe, wanted, urgent=False))
    for feed in feeds:
        feed.channel.receive(SnapshotFound)
    scratch = memoryview(bytearray(BLOCK))
    for row in wanted:
        longest, *others = sorted(
            (feed for feed in feeds if feed.stripe.size(row)),
            key=lambda feed: -feed.stripe.size(row),
        )
        longest.receive(row, rows[row])
        for feed in others:
            xor_into(rows[row], feed.receive(row, scratch))
        if others:
            sums[row] = xxhash.xxh3_64_digest(rows[row])
        else:
            sums[row] = longest.stripe.checksum(row, longest.description)
    memory[head.sums] = b"".join(sums[row] for row in range(len(rows)))
    for feed in feeds:
        memory[head.description(feed.stripe)] = feed.description


def _build_damage_error(header: SlotHeader) -> DamagedStripeError:
    return DamagedStripeError(
        f"the snapshot of rank {header.rank} at step {header.step} is damaged, "
        "or was overwritten while it was read"
    )
