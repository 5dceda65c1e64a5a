"""Protects other nodes' rank-local state: pulls a stripe from each, and keeps their XOR.

``parity_file`` has the format. Each row of a file is the XOR of one block of each stripe.

- Every block is verified before it enters a row. So a snapshot that is damaged or overwritten
  meanwhile fails, and gives no parity.
- A row stays as it is if its blocks have the same checksums as when the file was last written. Each
  write verifies some of these rows.
- ``interrupt`` ends the writer for good, so each step that opens or completes a file checks for
  that under the lock.
"""

import contextlib
import gc
import os
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass, replace
from pathlib import Path

import xxhash

from keepstep.protocol.node_files import NodeFiles, open_job_file
from keepstep.snapshot.layout import BLOCK, CHECKSUM_BYTES
from keepstep.snapshot.slots import COMPLETE, SectionKind, SlotHeader
from keepstep.state.tree import StateError
from workers.contract.agent_messages import ParityMember
from workers.replication.parity_file import (
    HEAD,
    ParityFile,
    ParityHeader,
    ParityStripe,
    ReadRows,
    drop_parity,
    iter_parity_files,
    lower_thread_priority,
    read_description,
    read_parity_header,
    row_offset,
    xor_into,
)
from workers.replication.peer_port import PeerChannel
from workers.replication.sources import ReadRange, SectionAddress, SnapshotFound
from workers.system.background import start_thread

MAX_PAUSE_S = 5.0  # the other end closes a connection that is idle for much longer


class LinkPacer:
    """Leaves half of the link's time to others, such as heartbeats, storage and collectives.

    After each transfer, no thread begins another for as long as that one took. This needs no
    knowledge of the link's speed, and parity backs off when others slow it down. The receiver does
    the pacing, so that no bytes wait in buffers during a pause.
    """

    def __init__(self) -> None:
        self._resume_at = 0.0

    @contextlib.contextmanager
    def transfer(self) -> Iterator[None]:
        """Wait for the end of the pause. The block must request its bytes, and receive them all."""
        while (pause_s := self._resume_at - time.monotonic()) > 0:
            time.sleep(pause_s)
        started_at = time.monotonic()
        yield
        now = time.monotonic()
        self._resume_at = max(self._resume_at, now + min(now - started_at, MAX_PAUSE_S))


SCRUB = 32  # a row that never changes is verified once in this many writes of its file
BATCH_ROWS = 16  # in one request; the link is free for others between two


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
    ``batches`` counts the batches of rows that it has written, which shows its progress.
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
        self._files = [  # at most two for each local rank
            [ParityFile(NodeFiles(shm).parity(local, slot)) for slot in range(2)]
            for local in local_ranks
        ]
        self._shape = (world_size, len(members), len(local_ranks))
        self._kept_steps = frozenset({restored})
        self.batches = 0
        self._pacer = LinkPacer()
        self._channels: set[PeerChannel] = set()
        self._writes: list[futures.Future[None]] = []  # of the newest step, by local rank
        self._interrupted = futures.Future[None]()
        # No file or channel is taken after ``interrupt`` has returned.
        self._lock = threading.Lock()
        self._reserving = threading.Lock()  # or all local ranks would count on the same free memory

    def take_over(self, before: ParityWriter, restored: int) -> None:
        """Continue from ``before``, the previous generation's writer. Raises OSError.

        It discards parity that is incomplete or newer than the ``restored`` step. After a restore
        from memory, the files keep their pages and mappings, because new ones cost more than the
        parity itself.
        """
        before.interrupt()
        is_idle = all(write.done() for write in before._writes)
        # ``restored`` is 0 unless the state came from memory. No old thread may still write to the
        # files, and the numbers of ranks and nodes must be the same.
        can_reuse_files = restored and self._files and is_idle and before._shape == self._shape
        if not can_reuse_files:
            drop_parity(self._shm, lambda head: head.step <= restored)
            # Without mappings there is nothing to free, and a collection would delay the launch.
            if before._writes or any(file.memory for pair in before._files for file in pair):
                start_thread(before._unmap_files)  # freeing much memory takes seconds
            return
        self._files = before._files
        for path, _, head in iter_parity_files(self._shm):
            if head and head.step > restored:
                with (
                    contextlib.suppress(FileNotFoundError),
                    open(path, "r+b", opener=open_job_file) as file,
                ):
                    file.write(bytes(CHECKSUM_BYTES))  # without its checksum, the head is invalid

    def _unmap_files(self) -> None:
        """Give up all mappings, which would keep the memory of removed files."""
        self._files = []
        self._writes = []
        gc.collect()  # the traceback of a failed write refers to its mapping, and is in a cycle

    def keep(self, steps: Collection[int]) -> None:
        """Never touch the parity of ``steps``. That of other steps may be reused."""
        self._kept_steps = frozenset(steps)

    def protect(self, step: int, in_place: bool = False) -> None:
        """Write the parity of ``step``, for all local ranks at once.

        With ``in_place``, each has only one file, so this overwrites even the parity that is kept.
        Blocks. Raises StateError, OSError, ConnectionError.
        """
        with self._lock:
            self._raise_if_interrupted()
            writes = [
                start_thread(self._write_parity, step, local_rank, in_place)
                for local_rank in range(len(self._files))
            ]
            self._writes = writes
        for write in writes:  # an interruption must not wait for a thread that hangs
            futures.wait([write, self._interrupted], return_when=futures.FIRST_COMPLETED)
        self._raise_if_interrupted()
        for write in writes:
            write.result()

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

    def _raise_if_interrupted(self) -> None:
        if self._interrupted.done():
            raise StateError(f"generation {self._generation} has ended")

    def _write_parity(self, step: int, local_rank: int, in_place: bool) -> None:
        """Write the parity file of ``step`` for one local rank, unless it exists already."""
        lower_thread_priority()
        target = self._choose_file(step, local_rank, in_place)
        if target is None:
            return
        with contextlib.ExitStack() as stack:
            # Connect to each other node that has this local rank.
            streams = [
                stack.enter_context(self._open_stream(step, local_rank, stripe_number))
                for stripe_number, member in enumerate(self._members)
                if local_rank < len(member.ranks)
            ]
            with self._lock:
                self._raise_if_interrupted()
                fd = target.open()
                stack.callback(os.close, fd)
                old_head = read_parity_header(fd)
                # The head is invalid until the file is complete.
                os.pwrite(fd, bytes(CHECKSUM_BYTES), 0)
            header_by_stripe = {stream.stripe.number: stream.stripe.header for stream in streams}
            covered = tuple(header_by_stripe.get(number) for number in range(len(self._members)))
            # The count decides which unchanged rows this write verifies.
            write_count = old_head.writes + 1 if old_head else 0
            head = ParityHeader(step, self._generation, self._world_size, covered, write_count)
            unchanged_rows = _find_unchanged_rows(fd, old_head, streams) if old_head else {}
            # New memory may take so long that the other nodes hang up. The next try then has it.
            with self._reserving:
                target.reserve(fd, head.end)
            self._write_body(target.memory, head, streams, unchanged_rows)
            with self._lock:
                self._raise_if_interrupted()
                target.memory[:HEAD] = head.pack()

    def _write_body(
        self,
        memory: memoryview,
        head: ParityHeader,
        streams: Sequence[_StripeStream],
        unchanged: dict[int, bytes],
    ) -> None:
        """Write all of a mapped parity file but its head: rows, their checksums, and descriptions.

        ``unchanged`` has the rows that can stay, each with its checksum.
        """
        rows = [  # each is as long as its longest block
            memory[row_offset(row) :][: max(stream.stripe.size(row) for stream in streams)]
            for row in range(head.row_count)
        ]
        row_sums = {}
        for row, checksum in unchanged.items():
            # Each write verifies a different share of the unchanged rows, so that damage does not
            # last. A row that fails is computed again.
            must_verify = (row - head.writes) % SCRUB == 0
            if not must_verify or xxhash.xxh3_64_digest(rows[row]) == checksum:
                row_sums[row] = checksum
        rows_to_compute = [row for row in range(len(rows)) if row not in row_sums]
        for start in range(0, len(rows_to_compute), BATCH_ROWS):
            batch = {row: rows[row] for row in rows_to_compute[start : start + BATCH_ROWS]}
            with self._pacer.transfer():
                row_sums |= _compute_rows(batch, streams)
            self.batches += 1
        memory[head.checksum_range] = b"".join(row_sums[row] for row in range(len(rows)))
        for stream in streams:
            memory[head.description_range(stream.stripe)] = stream.description

    def _choose_file(self, step: int, local_rank: int, in_place: bool) -> ParityFile | None:
        """Return which of the local rank's files to overwrite: the oldest that need not be kept.

        Returns None if ``step`` has its parity already. Raises StateError if both must be kept.
        """
        first, second = self._files[local_rank]
        if in_place:  # a second file may be left from a smaller state, or from a larger group
            with self._lock:
                self._raise_if_interrupted()
                second.remove()
        heads = {file: file.head() for file in (first, second)}
        covered_ranks = tuple(
            member.ranks[local_rank] if local_rank < len(member.ranks) else None
            for member in self._members
        )
        wanted = (step, self._world_size, covered_ranks)
        if any(
            head and (head.step, head.world_size, head.ranks) == wanted for head in heads.values()
        ):
            return None
        if in_place:
            return first
        # The (step, generation) of each file. One without a valid head counts as the oldest.
        versions = {
            file: (head.step, head.generation) if head else (-1, -1) for file, head in heads.items()
        }
        # If the groups have changed, the restored step has parity of two generations. Only the
        # newer one must be kept.
        newest_generation_by_step = dict(sorted(versions.values()))
        free_files = [
            file
            for file, (file_step, generation) in versions.items()
            if file_step not in self._kept_steps
            or generation < newest_generation_by_step[file_step]
        ]
        if not free_files:
            raise StateError(
                f"the backup of step {step} does not fit, because that of steps "
                f"{sorted(self._kept_steps)} must stay"
            )
        return min(free_files, key=lambda file: versions[file])

    @contextlib.contextmanager
    def _open_stream(
        self, step: int, local_rank: int, stripe_number: int
    ) -> Iterator[_StripeStream]:
        """Connect to the node that has a stripe, and get its rank's header and description.

        The caller then requests the blocks. Raises DamagedStripeError if the description is
        damaged.
        """
        member = self._members[stripe_number]
        address = SectionAddress(step, self._world_size, member.ranks[local_rank], SectionKind.OWN)
        channel = PeerChannel.open(member.port)
        try:
            with self._lock:
                self._raise_if_interrupted()
                self._channels.add(channel)
            channel.send(ReadRange(address, start=0, size=0))  # only for the header
            # Reset the fields that may change, so that all holders of parity store the same header.
            header = replace(
                channel.receive(SnapshotFound).header, state=COMPLETE, pinned=False, sequence=0
            )
            channel.send(ReadRange(address, start=header.own_arrays, size=header.own_text))
            channel.receive(SnapshotFound)
            description = channel.receive_bytes(header.own_text)
            if xxhash.xxh3_64_intdigest(description) != header.own_xxh3:
                raise _build_damage_error(header)
            yield _StripeStream(
                channel, ParityStripe(header, stripe_number, len(self._members)), description
            )
        finally:
            with self._lock:
                self._channels.discard(channel)
                channel.close()


def _find_unchanged_rows(
    fd: int, old_head: ParityHeader, streams: Sequence[_StripeStream]
) -> dict[int, bytes]:
    """Return the rows of the file that can stay as they are, each with its stored checksum.

    A row can stay if its blocks in ``streams`` have the same checksums as those it was made from.
    """
    old_stripes = [
        (stripe, description)
        for stripe in old_head.stripes
        if (description := read_description(fd, old_head, stripe))
    ]
    if len(old_stripes) < len(old_head.stripes):  # a description is damaged
        return {}
    row_sums = os.pread(fd, old_head.row_count * CHECKSUM_BYTES, old_head.checksum_range.start)
    unchanged = {}
    for row in range(old_head.row_count):
        old_block_sums = [stripe.checksum(row, description) for stripe, description in old_stripes]
        new_block_sums = [stream.stripe.checksum(row, stream.description) for stream in streams]
        if old_block_sums == new_block_sums:
            unchanged[row] = row_sums[row * CHECKSUM_BYTES : (row + 1) * CHECKSUM_BYTES]
    return unchanged


def _compute_rows(
    rows: dict[int, memoryview], streams: Sequence[_StripeStream]
) -> dict[int, bytes]:
    """Fill each row with the XOR of its blocks from ``streams``, and return the rows' checksums."""
    # Ask all nodes for their blocks before we wait for any answer.
    for stream in streams:
        stream.channel.send(ReadRows(stream.stripe, list(rows), urgent=False))
    for stream in streams:
        stream.channel.receive(SnapshotFound)
    scratch = memoryview(bytearray(BLOCK))
    row_sums = {}
    for row, target in rows.items():
        # The longest block goes straight into the row, and the others are XORed into it.
        longest, *others = sorted(
            (stream for stream in streams if stream.stripe.size(row)),
            key=lambda stream: -stream.stripe.size(row),
        )
        longest.receive(row, target)
        for stream in others:
            xor_into(target, stream.receive(row, scratch))
        if others:
            row_sums[row] = xxhash.xxh3_64_digest(target)
        else:  # the row is that one block, whose checksum we know
            row_sums[row] = longest.stripe.checksum(row, longest.description)
    return row_sums


def _build_damage_error(header: SlotHeader) -> DamagedStripeError:
    return DamagedStripeError(
        f"the snapshot of rank {header.rank} at step {header.step} is damaged, "
        "or was overwritten while it was read"
    )
