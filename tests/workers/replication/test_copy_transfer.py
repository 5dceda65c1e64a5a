"""Real snapshots travel from a sender through a port to a holder's store."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.formats.blocks import BLOCK
from keepstep.snapshot.formats.slots import HEADER, copy_path, iter_headers, list_snapshots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from tests.workers.replication.ports import flip, listening
from workers.replication.channel import PeerChannel
from workers.replication.copy_sender import CopySender, choose_pause
from workers.replication.copy_store import CopyAck, CopyOffer, CopyStore
from workers.replication.lifeline import LifelineRequest, LifelineWatch, open_lifeline
from workers.replication.peer_server import PeerServer
from workers.replication.rounds import RoundPosition, RoundRunner
from workers.replication.sources import ReadRange, list_extents

SEAT = RoundPosition(0, 0, (0,), 1)


def until(holds: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 30
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.005)


class Pair:
    """A rank with 8 frozen blocks and a counter, and its holder."""

    def __init__(self, node: Path, holder: Path, port: PeerServer) -> None:
        self.node, self.holder, self.port = node, holder, port
        self.store = CopyStore(holder, lambda: None, lambda: None)
        self.store.serve(port)
        self.writer = SnapshotWriter(node, RankPosition(0, 1, 0, 1, 0), 0)

    def write(self, step: int) -> None:
        if self.writer.accepts_snapshot(step, False):
            draft = self.writer.draft(step, {"frozen": np.arange(BLOCK)}, {"count": np.full(4, step)}, False, large=True)
            assert draft is not None
            self.writer.copy(draft)

    def send(self, step: int, is_damaged: bool = False, generation: int = 0, restored: int = 0, **forged: Any) -> int:
        """Return the bytes that the holder asked for."""
        self.write(step)
        path, header = next((path, header) for *_, path, header in iter_headers(self.node, [0]) if header.step == step)
        if is_damaged:
            flip(path, header.own_sections()[0].stop - 1)
        data, sent = path.read_bytes(), 0
        kinds: tuple[type[Any], ...] = (ReadRange, CopyAck)
        with contextlib.closing(PeerChannel.open(self.port.address)) as channel:
            channel.send(CopyOffer(generation, restored, (replace(header, **forged),)))
            while isinstance(read := channel.receive(*kinds), ReadRange):
                sent += read.size
                for at, size in list_extents(header, read.address.part, read.start, read.size):
                    channel.send_bytes(data[at : at + size])
        return sent

    def list_valid(self) -> list[int]:
        folders = (copy_path(self.holder, 0, step).parent for step in self.store.list_steps())
        return [held.step for folder in folders for held in list_snapshots(folder, [0], True) if held.valid]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    for name in ("node", "holder"):
        (tmp_path / name).mkdir()
    with listening(tmp_path / "holder") as port:
        yield Pair(tmp_path / "node", tmp_path / "holder", port)


def test_unchanged_blocks_travel_again_only_if_they_are_damaged(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [pair.send(step) // BLOCK for step in (1, 2, 3, 4)] == [8, 8, 0, 0]
    assert pair.list_valid() == [3, 4]
    flip(copy_path(pair.holder, 0, 3), HEADER + BLOCK)
    monkeypatch.setattr("workers.replication.fetcher.RECHECKED_SHARE", 1.0)
    assert (pair.send(5) // BLOCK, pair.list_valid()) == (1, [4, 5])


def test_changed_blocks_arrive_in_place(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.replication.fetcher.MAPPED_BYTES", 3 * BLOCK)
    for step in (1, 2, 3):
        pair.writer.write(step, {"weights": np.arange(BLOCK + 5) + step}, {"moments": np.arange(BLOCK - 5) * step}, False)
        monkeypatch.setattr(pair, "write", lambda step: None)
        assert pair.send(step) >= 16 * BLOCK
    assert pair.list_valid() == [2, 3]


@pytest.mark.parametrize(("free", "steps"), [(20 * BLOCK, [1, 2]), (4 * BLOCK, [2])])
def test_a_holder_leaves_room_to_restore_on_its_node(pair: Pair, monkeypatch: pytest.MonkeyPatch, free: int, steps: list[int]) -> None:
    pair.send(1)
    pair.send(2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    pair.store.seal()
    assert pair.list_valid() == steps


def test_a_failed_transfer_leaves_the_newest_step_whole(pair: Pair) -> None:
    pair.send(1)
    pair.send(2)
    with pytest.raises(StateError, match="checksum"):
        pair.send(3, is_damaged=True)
    assert pair.list_valid() == [2]
    pair.send(4)
    assert pair.list_valid() == [2, 4]


def test_steps_that_a_restart_has_discarded_go(pair: Pair) -> None:
    pair.send(1)
    pair.send(5)
    pair.send(2, generation=1, restored=1)
    assert pair.list_valid() == [1, 2]


def test_a_holder_that_gives_way_keeps_its_last_step(pair: Pair) -> None:
    pair.send(1)
    pair.send(2)
    pair.store.give_way("full")
    assert pair.list_valid() == [2]
    with pytest.raises(StateError, match="full"):
        pair.send(3)
    assert pair.list_valid() == [2]


def test_a_job_gets_no_more_than_its_own_memory_for_a_step(pair: Pair) -> None:
    CopyStore(pair.holder, lambda: None, lambda: None, step_bytes=9 * BLOCK).serve(pair.port)
    pair.send(1)
    pair.send(2)
    os.truncate(copy_path(pair.holder, 0, 1), 20 * BLOCK)
    pair.send(3)
    assert copy_path(pair.holder, 0, 3).stat().st_size < 9 * BLOCK
    with pytest.raises(StateError, match="memory_gb"):
        pair.send(4, own_arrays=2 * BLOCK)
    assert pair.list_valid() == [3]


def test_a_first_transfer_that_lags_ends_before_its_limit(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.replication.copy_sender.LAG_S", 0.0)
    monkeypatch.setattr("workers.replication.copy_sender.TRIES", 1)
    pair.write(1)
    sender = CopySender(pair.node, SEAT, pair.port.address, lambda: None, lambda: 1, lambda: None)
    until(lambda: sender.problem or sender.confirmed_step)
    sender.end()
    assert "Check the network" in str(sender.problem)


def test_an_offer_must_fit(pair: Pair) -> None:
    with pytest.raises(StateError, match="no room"):
        pair.send(1, own_arrays=1 << 60)
    assert pair.store.shortage


def test_a_sealed_store_does_not_change(pair: Pair) -> None:
    pair.send(1)
    pair.store.seal()
    with pytest.raises(StateError, match="handing"):
        pair.send(2, generation=1)
    assert pair.list_valid() == [1]


def test_rounds_keep_the_step_that_is_being_sent(pair: Pair) -> None:
    rounds = RoundRunner(pair.node, SEAT, None, lambda: pair.writer.newest_step, print)
    try:
        pair.write(1)
        until(lambda: rounds.request and rounds.request.verdict.safe == 1)
        with rounds.holding() as step:
            pair.write(2)
            until(lambda: rounds.request and rounds.request.verdict.agreed == 2)
            time.sleep(0.05)
            pair.write(3)
            assert (step, sorted(pair.writer.list_steps())) == (1, [1, 2])
        until(lambda: rounds.request and rounds.request.verdict.safe == 2)
    finally:
        rounds.end()


@pytest.mark.slow
def test_a_sender_that_is_always_overtaken_asks_for_rounds_and_gives_up(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def train() -> None:
        pair.write(pair.writer.newest_step + 1)
        pair.write(pair.writer.newest_step + 1)

    for name, value in (("ASIDE_BYTES", 0), ("LONG_STEP_S", 0.0), ("TRIES", 2)):
        monkeypatch.setattr(f"workers.replication.copy_sender.{name}", value)
    CopyStore(pair.holder, train, lambda: None).serve(pair.port)
    train()
    asked: list[bool] = []
    sender = CopySender(pair.node, SEAT, pair.port.address, lambda: None, lambda: pair.writer.newest_step, lambda: asked.append(True))
    until(lambda: sender.problem)
    assert "overwrite their snapshots" in str(sender.problem)
    assert (asked, sender.confirmed_step, pair.store.list_steps()) == ([True], 0, [])


@pytest.mark.parametrize(("sent_s", "step_s", "pause_s"), [(1.5, 2.0, 0.0), (10.0, 2.0, 18.0), (0.002, 0.01, 2.0), (1.0, 0.2, 9.0)])
def test_the_pause_bounds_the_cost(sent_s: float, step_s: float, pause_s: float) -> None:
    assert choose_pause(sent_s, step_s) == pytest.approx(pause_s)


def test_only_a_lifeline_that_closes_without_leave_shows_an_end(pair: Pair) -> None:
    watch = LifelineWatch(pair.port, lambda: None)
    open_lifeline(pair.port.address, "leaves").set()
    with contextlib.closing(PeerChannel.open(pair.port.address)) as channel:
        channel.send(LifelineRequest("dies"))
        time.sleep(0.1)
        assert watch.find_end() is None
    until(lambda: (end := watch.find_end()) and end.incarnation == "dies")
