"""Sends the newest snapshots of a job on one node to its copy holder, in a thread.

No rank waits for it. A rank must not overwrite a snapshot while it is sent. If rounds run, they
keep it as the safe step for that long. Without rounds, a small one is first copied aside, and a
large one has the two intervals in which a slot lives. The holder's checksums decide in each case.

The copy holder is another machine that keeps these snapshots in case the node is lost. Rounds are
how the agent settles a step that all ranks must keep, for large snapshots. A sketch is a rank's
summary of the step after a snapshot, with which a resume is verified.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles, read_rank_file
from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.verification import read_sketches
from keepstep.snapshot.formats.slots import (
    PACKED_HEADER,
    SectionKind,
    SlotHeader,
    iter_headers,
    parse_header,
)
from keepstep.state.tree import StateError
from workers.replication.channel import PeerChannel
from workers.replication.copy_store import CopyAck, CopyOffer, SketchTransfer
from workers.replication.rounds import RoundPosition, RoundRunner
from workers.replication.sources import MemorySource, ReadRange, SectionAddress, list_extents
from workers.system.background import start_thread
from workers.system.descriptors import closing_fd

LONG_STEP_S = 1.0  # each step of this length is copied
SHARE = 0.1  # of the time in which shorter steps are being sent
# Of the time in which ranks with long steps may skip snapshots for a slow transfer.
SKIPPING_SHARE = 0.25
SILENCE_S = 5.0
# Of a transfer; the rounds wait no longer.
SLOWEST_BYTES_PER_S = 50e6
LONGEST_S = 100.0
LAG_S = 10.0  # by which a first transfer may fall behind the pace that it needs
ASIDE_BYTES = 32 << 20  # of all ranks
PIECE_BYTES = 8 << 20  # between two looks at the slot and the clock
TRIES = 5  # in a row, before the holder counts as failed
OVERTAKEN = (
    "the ranks overwrite their snapshots before these are sent. "
    "Raise checkpoint.snapshot_every_steps, or use a faster network"
)


class SnapshotOverwrittenError(StateError):
    """A rank has begun to overwrite the snapshot."""


def choose_pause(sent_s: float, step_s: float) -> float:
    """Return the seconds to rest after a transfer that took ``sent_s``, with steps of ``step_s``.

    Long steps are all copied, as long as a transfer fits into two of them. Beyond that, ranks skip
    snapshots, and the rest limits this to SKIPPING_SHARE of the time. With short steps, the rest
    limits the sending to SHARE of the time.
    """
    if step_s >= LONG_STEP_S:
        skipping_s = max(0.0, sent_s - 2 * step_s)
        return skipping_s * (1 / SKIPPING_SHARE - 1)
    return max(2 * LONG_STEP_S, sent_s * (1 / SHARE - 1))


@dataclass(frozen=True)
class _OutgoingSnapshot:
    """A snapshot that is being sent: its file descriptor, and its header when it was opened."""

    file: int
    header: SlotHeader

    def require_unchanged(self) -> None:
        """Raise SnapshotOverwrittenError if the rank has begun to reuse the slot."""
        current = parse_header(os.pread(self.file, PACKED_HEADER, 0))
        if current is None or not current.complete or current.sequence != self.header.sequence:
            raise SnapshotOverwrittenError(OVERTAKEN)


class CopySender:
    """Sends snapshots to one copy holder during one generation.

    ``confirmed_step``: the newest that the holder has confirmed. ``problem``: why it has given up.
    Its owner keeps ``step_s``, the duration of a step, up to date. The thread calls ``progress``
    for the newest finished step, and ``overtaken`` if only rounds can help.
    """

    def __init__(
        self,
        shm: Path,
        position: RoundPosition,
        holder: PeerAddress,
        rounds: Callable[[], RoundRunner | None],
        progress: Callable[[], int],
        overtaken: Callable[[], object],
    ) -> None:
        self._shm = shm
        self._position = position
        self._holder = holder
        self._get_rounds = rounds
        self._get_finished_step = progress
        self.confirmed_step = 0
        self.step_s = 0.0
        self.problem: str | None = None
        self._on_overtaken = overtaken
        self._failures = 0
        self._durations_s = deque([0.0], maxlen=3)  # of the newest transfers
        self._awaits_sketches = False  # of the step after ``confirmed_step``
        self._ended = threading.Event()
        self._channel: PeerChannel | None = None
        start_thread(self._run)

    def end(self) -> None:
        self._ended.set()
        channel = self._channel
        if channel:
            channel.interrupt()

    def _run(self) -> None:
        """Send each new step when the pause allows it, until the sender is ended or gives up.

        In between, send the sketches that were not ready when their step was sent.
        """
        # ``due_at`` is when the pause after the last transfer ends.
        due_at = 0.0
        while self.problem is None and not self._ended.wait(self._choose_sleep(due_at)):
            started_at = time.monotonic()
            try:
                if started_at >= due_at and self._find_step_to_send() > self.confirmed_step:
                    self._send_newest()
                    self._failures = 0
                    due_at = time.monotonic() + self._choose_pause_after(started_at)
                elif self._awaits_sketches and self._get_finished_step() > self.confirmed_step:
                    self._send_late_sketches()
            # The job can write anything into its slots, so any kind of error may come.
            except Exception as error:
                self._count_failure(error)
                due_at = time.monotonic() + max(LONG_STEP_S, self._choose_pause_after(started_at))

    def _choose_pause_after(self, started_at: float) -> float:
        """Note the duration of a transfer that has just ended, and return the seconds to rest.

        The fastest of the last three decides, because a holder needs new pages for its first two.
        """
        self._durations_s.append(time.monotonic() - started_at)
        return choose_pause(min(self._durations_s), self.step_s)

    def _choose_sleep(self, due_at: float) -> float:
        """Return the seconds until the next poll. The next transfer may start at ``due_at``.

        Nothing signals a small snapshot, so we poll several times in each step.
        """
        poll_s = min(1.0, max(0.1, self.step_s / 16))
        return poll_s if self._awaits_sketches else max(poll_s, due_at - time.monotonic())

    def _count_failure(self, error: Exception) -> None:
        """Count a failed transfer, and give up after TRIES failures in a row.

        If a rank has overwritten the snapshot during the transfer, and this is not the first
        failure, ask the owner to start rounds. They make the ranks keep a step while it is sent.
        """
        self._failures += 1
        if isinstance(error, SnapshotOverwrittenError) and self._failures > 1:
            self._on_overtaken()
        if self._failures >= TRIES:
            self.problem = str(error) or type(error).__name__

    def _find_step_to_send(self) -> int:
        """Return the newest step that all ranks have, or 0.

        It is 0 until the ranks have finished a step that is neither sent nor the restored one. So a
        restart has the network and the cores to itself.
        """
        if self._get_finished_step() <= max(self._position.restored, self.confirmed_step):
            return 0
        steps_of_ranks = [
            {header.step for *_, header in iter_headers(self._shm, [rank]) if header.complete}
            for rank in self._position.ranks
        ]
        common_steps = set.intersection(*steps_of_ranks)
        rounds = self._get_rounds()
        request = rounds.request if rounds else None
        if request:  # in rounds, only the agreed step is safe from being overwritten
            common_steps &= {request.verdict.agreed}
        return max(common_steps, default=0)

    @contextlib.contextmanager
    def _connect(self) -> Iterator[PeerChannel]:
        """Yield a new connection to the holder, which ``end`` can interrupt."""
        with contextlib.closing(PeerChannel.open(self._holder, SILENCE_S)) as channel:
            self._channel = channel
            # ``end`` may have run while we connected, and missed this channel.
            if self._ended.is_set():
                channel.interrupt()
            yield channel

    def _send_newest(self) -> None:
        """Offer the newest step to the holder, and serve its reads until it confirms."""
        # Connect first, so that a frozen holder delays no round.
        with self._connect() as channel, contextlib.ExitStack() as stack:
            rounds = self._get_rounds()
            # With rounds, the ranks keep the held step until the block ends. 0 means that none is
            # held.
            held_step = stack.enter_context(rounds.holding()) if rounds else 0
            step = held_step or self._find_step_to_send()
            snapshots = [self._open_snapshot(stack, step, rank) for rank in self._position.ranks]
            total_bytes = sum(snapshot.header.end for snapshot in snapshots)
            # Nothing protects these snapshots, but they are small enough to copy before the ranks
            # go on.
            if not held_step and total_bytes <= ASIDE_BYTES:
                snapshots = [_copy_aside(stack, snapshot) for snapshot in snapshots]
            has_sketches = self._send_sketches(channel, step)
            headers = tuple(snapshot.header for snapshot in snapshots)
            channel.send(CopyOffer(self._position.generation, self._position.restored, headers))
            self.confirmed_step = _answer_reads(
                channel, snapshots, is_first=not self.confirmed_step
            ).step
            # A sketch exists only once the next step has run, so it may have to follow later.
            self._awaits_sketches = not has_sketches

    def _open_snapshot(
        self, stack: contextlib.ExitStack, step: int, rank: int
    ) -> _OutgoingSnapshot:
        """Open the complete snapshot of a rank until ``stack`` closes."""
        # Only a complete snapshot has the shared part, so ask for that.
        address = SectionAddress(step, self._position.world_size, rank, SectionKind.SHARED)
        try:
            file, header = stack.enter_context(MemorySource(self._shm).opened(address))
            return _OutgoingSnapshot(file, header)
        except StateError as error:
            raise SnapshotOverwrittenError(OVERTAKEN) from error

    def _send_late_sketches(self) -> None:
        self._awaits_sketches = False
        with self._connect() as channel:
            self._send_sketches(channel, self.confirmed_step)

    def _send_sketches(self, channel: PeerChannel, step: int) -> bool:
        """Send what a resume from the copy needs for its verification: each rank's sketches.

        It sends those that begin or end at ``step``, and the rank's file about its stages, the
        trainings of a script that runs several. Returns whether each rank had a sketch that begins
        at ``step``.
        """
        is_complete = True
        for rank in self._position.ranks:
            sketches = read_sketches(self._shm, rank)
            stages_file = b""
            with contextlib.suppress(OSError):
                stages_file = read_rank_file(NodeFiles(self._shm).stages(rank))
            packed = [
                sketch.pack()
                for base_step, sketch in sketches.items()
                if step in (base_step, sketch.header.step)
            ]
            channel.send(SketchTransfer(rank, len(stages_file), tuple(map(len, packed))))
            channel.send_bytes(b"".join((stages_file, *packed)))
            if step not in sketches:
                is_complete = False
        return is_complete


def _copy_aside(stack: contextlib.ExitStack, snapshot: _OutgoingSnapshot) -> _OutgoingSnapshot:
    """Return a private copy of a snapshot in memory, which its rank cannot overwrite."""
    file = stack.enter_context(closing_fd(os.memfd_create("keepstep-copy")))
    os.sendfile(file, snapshot.file, 0, snapshot.header.end)
    snapshot.require_unchanged()
    return _OutgoingSnapshot(file, snapshot.header)


def _answer_reads(
    channel: PeerChannel, snapshots: Sequence[_OutgoingSnapshot], is_first: bool
) -> CopyAck:
    """Send the ranges that the holder asks for, and return its confirmation of the step.

    A transfer has a time limit, because ranks may have to skip snapshots while it runs. The first
    transfer (``is_first``) also gives up as soon as it is too slow to meet that limit. Raises
    StateError, OSError.
    """
    total_bytes = sum(snapshot.header.end for snapshot in snapshots)
    limit_s = min(LONGEST_S, SILENCE_S + total_bytes / SLOWEST_BYTES_PER_S)
    started_at = time.monotonic()
    sent_bytes = 0
    while isinstance(request := _receive_request(channel, snapshots), ReadRange):
        snapshot = snapshots[request.address.rank]
        extents = list_extents(snapshot.header, request.address.part, request.start, request.size)
        for start, size in extents:
            for offset in range(start, start + size, PIECE_BYTES):
                snapshot.require_unchanged()
                spent_s = time.monotonic() - started_at
                # At an even pace, the share of the time limit that is used equals the share of
                # bytes sent.
                is_behind_pace = is_first and spent_s > LAG_S + limit_s * sent_bytes / total_bytes
                if spent_s > limit_s or is_behind_pace:
                    raise StateError(
                        f"sending one step takes more than {limit_s:.0f} s. "
                        "Check the network between the nodes"
                    )
                piece_bytes = min(PIECE_BYTES, start + size - offset)
                channel.send_file(snapshot.file, offset, piece_bytes)
                sent_bytes += piece_bytes
    return request


def _receive_request(
    channel: PeerChannel, snapshots: Sequence[_OutgoingSnapshot]
) -> ReadRange | CopyAck:
    """Return the holder's next message. Raises StateError if it refuses the transfer."""
    kinds: tuple[type[Any], ...] = (ReadRange, CopyAck)
    try:
        request: ReadRange | CopyAck = channel.receive(*kinds)
    except StateError:
        # If a rank has overwritten its snapshot, raise that: it is why checksums usually fail.
        for snapshot in snapshots:
            snapshot.require_unchanged()
        raise
    return request
