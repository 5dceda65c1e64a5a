"""The fetcher takes only what is missing, uses no damaged block, and stops at once."""

import asyncio
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pytest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.layout import BLOCK
from keepstep.snapshot.slots import HEADER, SlotHeader, list_snapshots, read_header, slot_path
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from tests.keepstep.peer_nodes import flip
from tests.workers.make import spec
from tests.workers.replication.ports import listening
from workers.agent.state.share_writer import ShareWriter
from workers.contract.agent_messages import FetchPlan, ShareRepair, SnapshotHolder
from workers.contract.orders import WriteShare
from workers.replication import fetcher as fetching
from workers.replication.fetcher import FetchCancelledError, FetchRequest, SnapshotFetcher
from workers.replication.sources import BufferFiller, PeerSource, ReplicaSource, SectionAddress, SnapshotSource
from workers.system.background import start_thread

NOISE = np.random.default_rng(0).integers(0, 256, 4 * BLOCK, np.uint8)


@dataclass
class TappedSource:
    """Wraps a source. ``meddle`` gets each piece that arrives, and ``pieces`` lists their sizes."""

    source: SnapshotSource
    meddle: Callable[[memoryview], object] = len
    pieces: list[int] = field(default_factory=list)

    def header(self, address: SectionAddress) -> SlotHeader:
        return self.source.header(address)

    @contextlib.contextmanager
    def read(self, address: SectionAddress, start: int, size: int) -> Iterator[BufferFiller]:
        with self.source.read(address, start, size) as fill:

            def pass_on(target: memoryview) -> None:
                fill(target)
                self.pieces.append(len(target))
                self.meddle(target)

            yield pass_on


def write_snapshot(shm: Path, shared: bool = True) -> Path:
    shm.mkdir(exist_ok=True)
    SnapshotWriter(shm, RankPosition(1, 2, 0, 1, 0), 0).write(7, {"w": NOISE[:BLOCK]} if shared else {}, {"shard": NOISE}, pin=True)
    return slot_path(shm, 1, 0)


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[PeerSource]:
    write_snapshot(tmp_path / "peer")
    with listening(tmp_path / "peer") as port:
        yield PeerSource(port.address)


def request_from(*sources: SnapshotSource) -> FetchRequest:
    return FetchRequest(7, 2, 1, sources, sources)


def slot_states(shm: Path) -> list[tuple[bool, bool]]:
    """Return (valid, pinned) of each complete slot."""
    return [(held.valid, held.pinned) for held in list_snapshots(shm, [1], verify=True)]


def damage_block(piece: memoryview) -> None:
    if bytes(NOISE[2 * BLOCK : 2 * BLOCK + 64]) in bytes(piece):
        piece[9] ^= 1


@pytest.mark.parametrize(("damage", "blocks"), [("block", 1), ("description", 0), ("end", 2)])
def test_a_repair_takes_only_what_is_damaged(tmp_path: Path, peer: PeerSource, damage: str, blocks: int) -> None:
    path, tapped = write_snapshot(tmp_path), TappedSource(peer)
    before, (image, text) = path.read_bytes(), read_header(path).own_sections()
    if damage == "end":
        os.truncate(path, image.start + 2 * BLOCK + 5)
    else:
        flip(path, image.start + BLOCK + 5 if damage == "block" else text.start + 3)
    assert SnapshotFetcher(tmp_path).complete_slot(request_from(tapped))
    assert before.startswith(path.read_bytes())
    assert (slot_states(tmp_path), tapped.pieces.count(BLOCK)) == ([(True, True)], blocks)


def test_a_block_that_was_damaged_on_the_way_comes_from_the_next_source(tmp_path: Path, peer: PeerSource) -> None:
    with pytest.raises(StateError, match=r"own part of rank 1 .* does not match its checksum"):
        SnapshotFetcher(tmp_path).complete_slot(request_from(TappedSource(peer, damage_block)))
    assert slot_states(tmp_path) == []
    SnapshotFetcher(tmp_path).complete_slot(request_from(TappedSource(peer, damage_block), second := TappedSource(peer)))
    assert (slot_states(tmp_path), second.pieces) == ([(True, False)], [BLOCK])


def test_a_broken_connection_is_resumed_however_long_it_has_run(tmp_path: Path, peer: PeerSource, monkeypatch: pytest.MonkeyPatch) -> None:
    def break_once(piece: memoryview) -> None:
        if len(tapped.pieces) == 4:
            monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 2 * fetching.UNREACHABLE_S)
            raise ConnectionError

    monkeypatch.setattr(fetching, "RETRY_S", 0.01)
    tapped = TappedSource(peer, break_once)
    SnapshotFetcher(tmp_path).complete_slot(request_from(tapped))
    assert slot_states(tmp_path) == [(True, False)]
    assert sum(tapped.pieces) == read_header(slot_path(tmp_path, 1, 0)).end - HEADER + BLOCK


def test_a_valid_slot_needs_no_source_and_its_check_counts_as_progress(tmp_path: Path) -> None:
    write_snapshot(tmp_path)
    ticks: list[int] = []
    assert not SnapshotFetcher(tmp_path, ticks.append).complete_slot(request_from())
    assert sum(ticks) > NOISE.size


def test_an_unreachable_source_is_skipped_or_given_up(tmp_path: Path, peer: PeerSource, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        gone = PeerSource(PeerAddress(*closed.getsockname(), "token"))
        with monkeypatch.context() as patch, pytest.raises(StateError, match="refused"):  # noqa: PT012
            patch.setattr(fetching, "UNREACHABLE_S", 0.0)
            SnapshotFetcher(tmp_path).complete_slot(request_from(gone))
        SnapshotFetcher(tmp_path).complete_slot(request_from(gone, peer))
    assert slot_states(tmp_path) == [(True, False)]


def test_cancel_waits_for_no_source_and_nothing_is_written_afterwards(tmp_path: Path, peer: PeerSource) -> None:
    def stall(piece: memoryview) -> None:
        if len(piece) == BLOCK:
            stalled.set()
            resume.wait(60)

    stalled, resume, fetcher = threading.Event(), threading.Event(), SnapshotFetcher(tmp_path)
    call = start_thread(fetcher.complete_slot, request_from(TappedSource(peer, stall)))
    assert stalled.wait(60)
    fetcher.cancel()
    before = slot_path(tmp_path, 1, 0).read_bytes()
    assert not call.done()
    resume.set()
    assert isinstance(call.exception(60), FetchCancelledError)
    assert (slot_path(tmp_path, 1, 0).read_bytes(), slot_states(tmp_path)) == (before, [])


def test_a_rank_that_shares_nothing_needs_no_replica(tmp_path: Path) -> None:
    write_snapshot(tmp_path / "peer", shared=False)
    with listening(tmp_path / "peer") as port:
        SnapshotFetcher(tmp_path).complete_slot(replace(request_from(PeerSource(port.address)), shared=()))
    assert slot_states(tmp_path) == [(True, False)]


def test_a_replica_serves_although_its_rank_has_taken_other_snapshots(tmp_path: Path) -> None:
    """So the two ranks know different things about which arrays are frozen."""
    for rank, steps in enumerate([(6, 7), (7,)]):
        (tmp_path / str(rank)).mkdir()
        writer = SnapshotWriter(tmp_path / str(rank), RankPosition(rank, 2, 0, 1, 0), 0)
        for step in steps:
            writer.write(step, {"frozen": NOISE, "trained": NOISE + step}, {}, pin=False)
    with listening(tmp_path / "0") as replica, listening(tmp_path / "1") as own:
        request = FetchRequest(7, 2, 1, [PeerSource(own.address)], [ReplicaSource(PeerSource(replica.address), 0)])
        SnapshotFetcher(tmp_path).complete_slot(request)
    assert slot_states(tmp_path) == [(True, False)]


def test_an_older_step_stays_in_case_the_fetch_fails(tmp_path: Path, peer: PeerSource) -> None:
    writer = SnapshotWriter(tmp_path, RankPosition(1, 2, 0, 1, 0), 0)
    for step in (6, 8):
        writer.write(step, {}, {}, pin=False)
    SnapshotFetcher(tmp_path).complete_slot(request_from(peer))
    assert sorted(held.step for held in list_snapshots(tmp_path, [1], verify=True) if held.valid) == [6, 7]


def test_a_fetch_for_the_final_checkpoint_counts_as_progress_before_storage_gets_a_byte(tmp_path: Path) -> None:
    async def write_share(holders: tuple[SnapshotHolder]) -> int:
        ticks: list[int] = []
        writer = ShareWriter(spec(storage_url=str(tmp_path / "storage")), 0, tmp_path / "shm", tick=ticks.append)
        with pytest.raises(StateError, match="rank 0"):  # it has no snapshot, so only the fetch can report progress
            await writer.write(WriteShare(7, 0, (ShareRepair(1, 0, (FetchPlan(1, holders, holders),)),)))
        return len(ticks)

    write_snapshot(tmp_path / "peer")
    with listening(tmp_path / "peer") as port:
        assert asyncio.run(write_share((SnapshotHolder(2, 1, port.address),))) > 0
