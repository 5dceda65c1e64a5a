"""The copy holder's side of a transfer. ``workers.replication.copy_sender`` is the other one.

    sender: CopyOffer
    -> holder: ReadRange, and the sender answers with the bytes, as often as needed
    -> holder: CopyAck

A step arrives in a folder of its own, which gets its name among the ``list_copies`` once all ranks
are verified. It reuses the files of the older of two steps. So the newer one stays whole, and
blocks that have not changed are not sent.

A copy holder is a machine that keeps the snapshots of a job on one node, in case that node is lost.
A sketch is a rank's summary of a step, with which a resume is verified.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.node_files import MAX_FILE_BYTES, NodeFiles, write_atomically
from keepstep.protocol.verification import RANK_SLOTS, parse_sketch, read_sketches, write_sketch
from keepstep.snapshot.formats.slots import SlotHeader, copy_path, read_header, slot_path
from keepstep.state.tree import StateError
from keepstep.system.free_memory import MARGIN, free_bytes
from workers.replication.channel import PeerChannel
from workers.replication.copies import list_copies
from workers.replication.fetcher import FetchRequest, SnapshotFetcher
from workers.replication.peer_server import PeerServer
from workers.replication.sources import BufferFiller, ReadRange, SectionAddress


@dataclass(frozen=True)
class CopyOffer:
    """The snapshots of one step, by rank.

    ``restored``: the step from which ``generation`` began; 0: not from memory.
    """

    generation: int
    restored: int
    headers: tuple[SlotHeader, ...]


@dataclass(frozen=True)
class CopyAck:
    step: int


@dataclass(frozen=True)
class SketchTransfer:
    """What a rank's resume needs to be verified.

    The bytes follow: its file about stages, then each sketch. There is no answer.
    """

    rank: int
    stages_size: int
    sizes: tuple[int, ...]


@dataclass(frozen=True)
class _OfferSource:
    """The ``SnapshotSource`` behind an offer.

    Its channel cannot be opened again, so no error is worth a retry.
    """

    offer: CopyOffer
    channel: PeerChannel

    def header(self, address: SectionAddress) -> SlotHeader:
        return self.offer.headers[address.rank]

    @contextlib.contextmanager
    def read(self, address: SectionAddress, start: int, size: int) -> Iterator[BufferFiller]:
        """Ask the sender for a range of bytes, and yield the function that receives them."""
        try:
            self.channel.send(ReadRange(address, start, size))
            yield self.channel.receive_into
        except ConnectionError as error:
            # The fetcher would retry after a ConnectionError, but not after a StateError.
            raise StateError(str(error)) from error


class CopyStore:
    """Receives and keeps the copies on a copy holder.

    ``shortage``: why it has given way.

    Its threads call ``make_folder`` before they write, and ``changed`` after urgent news.

    ``step_bytes``: the most that one step may take. The job writes the headers of an offer, and
    often no cgroup limits a holder.
    """

    def __init__(
        self,
        shm: Path,
        make_folder: Callable[[], None],
        changed: Callable[[], object],
        step_bytes: float = math.inf,
    ) -> None:
        self._shm = shm
        self._files = NodeFiles(shm)
        self._make_folder = make_folder
        self._changed = changed
        self._max_step_bytes = step_bytes
        self._write_lock = threading.Lock()
        self._channel: PeerChannel | None = None  # of the newest offer
        self._is_sealed = False
        self.shortage: str | None = None

    def serve(self, peer_server: PeerServer) -> None:
        peer_server.handle(CopyOffer, self._answer_offer)
        peer_server.handle(SketchTransfer, self._receive_sketches)

    def list_steps(self) -> list[int]:
        """Return the steps of which it has all ranks, oldest first."""
        counts = Counter(
            (copy.step, copy.world_size) for copy in list_copies(self._shm) if copy.whole
        )
        return [step for (step, world_size), count in counts.items() if count == world_size]

    def seal(self) -> None:
        """Accept no more offers, so that the job can restore from the complete steps. It blocks.

        The older step is removed if free memory is less than what the copies take, plus a margin.
        The job needs that room to restore beside them.
        """
        self._is_sealed = True
        with self._interrupt_and_get_lock(channel=None), contextlib.suppress(OSError):
            shutil.rmtree(self._files.arriving_copy(), ignore_errors=True)
            if free_bytes(self._shm) < self._count_bytes() * MARGIN:
                self._keep_only(self.list_steps()[-1:])

    def give_way(self, why: str) -> None:
        """Free memory for others: accept no more steps, and keep only the newest. It blocks.

        The newest step stays because it may be the job's last good state. Only the coordinator
        knows whether it is.
        """
        self.shortage = why
        with self._interrupt_and_get_lock(channel=None):
            # A sealed store is handing its steps over to the job, so they all stay.
            if not self._is_sealed:
                self._keep_only(self.list_steps()[-1:])
        self._changed()

    def _interrupt_and_get_lock(self, channel: PeerChannel | None) -> threading.Lock:
        """Interrupt the transfer in progress, and return the lock that it will soon release.

        ``channel`` is that of the next transfer, if one follows.
        """
        previous = self._channel
        self._channel = channel
        if previous is not None and previous is not channel:
            previous.interrupt()
        return self._write_lock

    def _answer_offer(self, offer: CopyOffer, channel: PeerChannel) -> None:
        """Receive the offered step, and tell the sender the newest step that the store has.

        A new offer interrupts any transfer that is still in progress. Raises StateError.
        """
        with self._interrupt_and_get_lock(channel):
            if self._is_sealed:
                raise StateError("the holder is handing its copy over")
            try:
                step = self._receive_step(offer, channel)
            except OSError as error:
                raise StateError(str(error)) from error
        channel.send(CopyAck(step))

    def _receive_step(self, offer: CopyOffer, channel: PeerChannel) -> int:
        """Fetch the offered snapshots, unless the store has that step or a newer one.

        Returns the newest step that it has afterward.
        """
        self._make_folder()
        step = offer.headers[0].step
        world_size = len(offer.headers)
        arriving_folder = self._files.arriving_copy()
        # Leave out the steps that the job has given up by restarting from an earlier one.
        valid_steps = [each for each in self.list_steps() if not self._is_discarded(each, offer)]
        kept_steps = valid_steps[-1:]  # only the newest stays while the next one arrives
        self._require_capacity(offer, kept_steps)
        if kept_steps and kept_steps[0] >= step:
            return kept_steps[0]
        self._recycle_folder(kept_steps)
        self._shrink_files(offer)
        # The fetcher asks the sender for each block that differs from the recycled file, and
        # verifies it.
        fetcher = SnapshotFetcher(self._shm)
        sources = [_OfferSource(offer, channel)]
        for rank in range(world_size):
            request = FetchRequest(step, world_size, rank, own=sources, shared=sources)
            fetcher.overwrite(slot_path(arriving_folder, rank, 0), request)
        arriving_folder.rename(self._files.copies(step))
        if not kept_steps:  # the first usable step is urgent news
            self._changed()
        return step

    def _is_discarded(self, step: int, offer: CopyOffer) -> bool:
        """Return whether the copy of ``step`` is gone, or the job has since gone back before it."""
        header = read_header(copy_path(self._shm, 0, step))
        return header is None or (header.generation < offer.generation and step > offer.restored)

    def _require_capacity(self, offer: CopyOffer, kept_steps: list[int]) -> None:
        """Raise StateError unless two steps of the offered size fit into memory.

        Two are needed, because the newest stays while the next arrives. Before it raises, it sets
        ``shortage``, which also refuses all later offers, and frees all but ``kept_steps``. Those
        stay in any case, because the sender may die right now.
        """
        step_bytes = sum(header.end for header in offer.headers)
        missing_bytes = 2 * step_bytes - self._count_bytes()
        if step_bytes > self._max_step_bytes:
            self.shortage = (
                f"one step takes {step_bytes / 2**20:,.0f} MiB, more than the job's memory. "
                "Raise resources.memory_gb"
            )
        if (
            self.shortage is None
            and missing_bytes > 0
            and missing_bytes * MARGIN > free_bytes(self._shm)
        ):
            self.shortage = (
                f"it has no room for {missing_bytes / 2**20:,.0f} MiB more in shared memory"
            )
        if self.shortage is not None:
            self._keep_only(kept_steps)
            self._changed()
            raise StateError(self.shortage)

    def _count_bytes(self) -> int:
        """Return the size of all copies, including those of an interrupted transfer."""
        return sum(
            file.stat().st_size
            for folder in self._list_folders(except_steps=[])
            for file in folder.iterdir()
        )

    def _list_folders(self, except_steps: list[int]) -> list[Path]:
        """Return the folders of all other steps, including that of an interrupted transfer."""
        folders = set(self._shm.glob(self._files.copies("*").name))
        excepted = {self._files.copies(step) for step in except_steps}
        return sorted(folders - excepted)

    def _recycle_folder(self, kept_steps: list[int]) -> None:
        """Reuse one folder outside ``kept_steps`` for the arriving step, and remove the others."""
        folders = self._list_folders(kept_steps)
        for folder in folders[1:]:
            shutil.rmtree(folder)
        if folders:
            folders[0].rename(self._files.arriving_copy())

    def _shrink_files(self, offer: CopyOffer) -> None:
        """Truncate the recycled files to the sizes of the offer.

        Otherwise each would keep its largest size, and together they could exceed the limit.
        """
        for rank, header in enumerate(offer.headers):
            path = slot_path(self._files.arriving_copy(), rank, 0)
            if path.exists() and path.stat().st_size > header.end:
                os.truncate(path, header.end)

    def _keep_only(self, steps: list[int]) -> None:
        for folder in self._list_folders(steps):
            shutil.rmtree(folder, ignore_errors=True)

    def _receive_sketches(self, message: SketchTransfer, channel: PeerChannel) -> None:
        """Receive a rank's sketches and its file about stages, and keep the newest sketches.

        A stage is one of several trainings in a job. The file passes what the rank knows about them
        on to its next process.
        """
        sizes = (message.stages_size, *message.sizes)
        are_too_many = len(message.sizes) > RANK_SLOTS
        if are_too_many or not all(0 <= size <= MAX_FILE_BYTES for size in sizes):
            raise ConnectionError("the sketches are too large")
        stages_file, *packed = map(channel.receive_bytes, sizes)
        new_by_base_step = {
            sketch.header.base_step: sketch for sketch in map(parse_sketch, packed) if sketch
        }
        with self._write_lock, contextlib.suppress(OSError):  # the copy is valid without them
            # The copy is being handed over, so nothing may change.
            if self._is_sealed:
                return
            self._make_folder()
            write_atomically(self._files.stages(message.rank), stages_file)
            sketches = (read_sketches(self._shm, message.rank) | new_by_base_step).values()
            # A rank has room for RANK_SLOTS sketches.
            oldest_first = sorted(
                sketches, key=lambda sketch: (sketch.header.generation, sketch.header.base_step)
            )
            for slot, sketch in enumerate(oldest_first[-RANK_SLOTS:]):
                write_sketch(self._shm, message.rank, slot, sketch)
