"""Lists the sketches in a node's memory, and hands them to the node that takes over a rank.

A sketch is a rank's summary of the step after a snapshot. A resume repeats that step and compares.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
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
from keepstep.snapshot.formats.slots import SectionKind
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.peer_server import PeerServer
from workers.replication.sources import MemorySource, SectionAddress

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
    except (OSError, ValueError):  # we know of no stage that has ended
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
