"""Carries sketches to the node that takes over a rank, from a peer's memory or from storage.

A sketch is a rank's summary of the step after a snapshot. A resume repeats that step and compares.
Each node adds one file of sketches to a checkpoint's folder. The manifest does not list it, so the
checkpoint is valid without it.
"""

import contextlib
import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

from keepstep.protocol.node_files import MAX_FILE_BYTES, NodeFiles, read_rank_json
from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.verification import (
    DELIVERED_SLOT,
    SketchHeader,
    parse_sketch,
    read_sketches,
    write_sketch,
)
from keepstep.snapshot.checkpoint_format import rank_file
from keepstep.snapshot.slots import SectionKind
from keepstep.state.tree import StateError
from workers.replication.peer_port import PeerChannel, PeerServer
from workers.replication.sources import MemorySource, SectionAddress
from workers.storage.folders import open_folder, read_small_file

SILENCE_S = 2.0  # a restart goes on without the sketch


@dataclass(frozen=True)
class ReadSketch:
    """A request for a rank's sketch. The answer is ``SketchFound``, then the bytes."""

    rank: int
    base_step: int


@dataclass(frozen=True)
class SketchFound:
    size: int


@dataclass(frozen=True)
class _StageBoundary:
    """The part of a rank's ``StageHandover`` that says at which step its newest stage began or
    ended.
    """

    step: int
    stopped_from: int | None = None


def list_sketches(shm: Path, ranks: Iterable[int]) -> tuple[SketchHeader, ...]:
    """Return the headers of the usable sketches of these ranks, without duplicates.

    Each rank sketches the same step, but measures its own duration for it. So we compare the
    headers only by their steps, world size and last verification.
    """
    headers = (header for rank in ranks for header in _iter_usable_headers(shm, rank))
    distinct = {
        (header.base_step, header.step, header.world_size, header.last_verification): header
        for header in headers
    }
    return tuple(distinct.values())


def _iter_usable_headers(shm: Path, rank: int) -> Iterator[SketchHeader]:
    """Yield the headers of a rank's sketches, if their snapshots are still in memory.

    A script may run several trainings, or stages. Sketches of one that has ended are left out,
    because the script may not enter it again.
    """
    try:
        stage = read_rank_json(NodeFiles(shm).stages(rank), _StageBoundary)
        # ``step`` is the job's step at which the newest stage ended. If a stop has interrupted that
        # stage, it will continue, so its sketches count from its start, ``stopped_from``.
        first_usable_step = stage.step if stage.stopped_from is None else stage.stopped_from
    except OSError, ValueError:  # we know of no stage that has ended
        first_usable_step = 0
    for base_step, sketch in read_sketches(shm, rank).items():
        with contextlib.suppress(StateError, OSError):
            snapshot = MemorySource(shm).header(
                SectionAddress(base_step, sketch.header.world_size, rank, SectionKind.OWN)
            )
            # The snapshot must be the one that the sketch was made from, not the same step of
            # another run.
            if base_step >= first_usable_step and snapshot.generation == sketch.header.generation:
                yield sketch.header


def serve_sketches(peer_server: PeerServer, shm: Path) -> None:
    def answer(request: ReadSketch, channel: PeerChannel) -> None:
        sketch = read_sketches(shm, request.rank).get(request.base_step)
        data = sketch.pack() if sketch else b""
        channel.send(SketchFound(len(data)))
        channel.send_bytes(data)

    peer_server.handle(ReadSketch, answer)


def fetch_sketch(shm: Path, request: ReadSketch, peers: Iterable[PeerAddress]) -> None:
    """Deliver a sketch from the first peer that has it, if any does. It blocks."""
    for peer in peers:
        with (
            contextlib.suppress(OSError, StateError),
            contextlib.closing(PeerChannel.open(peer, SILENCE_S)) as channel,
        ):
            channel.send(request)
            size = channel.receive(SketchFound).size
            if 0 < size <= MAX_FILE_BYTES and (sketch := parse_sketch(channel.receive_bytes(size))):
                write_sketch(shm, request.rank, DELIVERED_SLOT, sketch)
                return


PREFIX = "sketches-"  # the node's first rank follows
_SIZE = struct.Struct("<I")  # before each rank's sketch; 0: it has none


def store_sketches(shm: Path, url: str, step: int, ranks: Sequence[int], stored_count: int) -> int:
    """Add the ranks' sketches of the step after ``step`` to the checkpoint at ``url``.

    ``stored_count`` sketches are there already, so it writes only if more ranks have one now.
    Returns how many are stored afterward. Raises StateError, OSError.
    """
    sketches = [read_sketches(shm, rank).get(step) for rank in ranks]
    count = len(ranks) - sketches.count(None)
    if count <= stored_count:
        return stored_count
    folder = open_folder(url)
    # Check that the checkpoint still exists: in an object store, a write would recreate its folder.
    if folder.size(rank_file(ranks[0])) is None:
        raise FileNotFoundError(f"{url} was removed")
    packed = [sketch.pack() if sketch else b"" for sketch in sketches]
    # The file has each rank's sketch in turn, after its size. A rank without one gets the size 0.
    folder.write(
        f"{PREFIX}{ranks[0]}", [_SIZE.pack(len(data)) + data for data in packed], make_folder=False
    )
    return count


def deliver_sketches(url: str, shm: Path, ranks: Sequence[int]) -> None:
    """Copy each rank's sketch from the checkpoint at ``url`` into the node's shared memory.

    The rank checks whether it fits the restored state. Raises StateError, OSError, struct.error.
    """
    content = BytesIO(
        read_small_file(open_folder(url), f"{PREFIX}{ranks[0]}", len(ranks) * MAX_FILE_BYTES)
    )
    for rank in ranks:
        (size,) = _SIZE.unpack(content.read(_SIZE.size))
        sketch = parse_sketch(content.read(size))
        if sketch:
            write_sketch(shm, rank, DELIVERED_SLOT, sketch)
