"""A port serves any range of a snapshot, and answers only its own job."""

import contextlib
import os
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.layout import BLOCK
from keepstep.snapshot.slots import SectionKind, open_slot, slot_path
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from tests.workers.replication.ports import listening
from workers.replication import peer_port as ports
from workers.replication.peer_port import GREETING, NONCE, PROOF, PeerChannel
from workers.replication.sources import PeerSource, ReadRange, SectionAddress, SnapshotSource, section_size

OWN = SectionAddress(step=7, world_size=2, rank=1, part=SectionKind.OWN)


@pytest.fixture
def shm(tmp_path: Path) -> Path:
    noise = np.random.default_rng(0).integers(0, 256, 3 * BLOCK, np.uint8)
    SnapshotWriter(tmp_path, RankPosition(1, 2, 0, 1, 0), 0).write(7, {"w": noise[:BLOCK]}, {"shard": noise}, pin=False)
    return tmp_path


@pytest.fixture
def source(shm: Path) -> Iterator[SnapshotSource]:
    with listening(shm) as port:
        yield PeerSource(port.address)


@pytest.mark.parametrize("part", SectionKind)
def test_any_range_of_a_part_can_be_read_in_pieces(source: SnapshotSource, shm: Path, part: SectionKind) -> None:
    address = replace(OWN, part=part)
    with open_slot(shm, 1, 7) as slot:
        whole = bytes(slot.section(part).image) + bytes(slot.section(part).text)
    assert section_size(source.header(address), part) == len(whole)
    for start, end in [(0, len(whole)), (5, BLOCK + 9), (len(whole) - 1000, len(whole)), (3, 3)]:
        data = memoryview(bytearray(end - start))
        with source.read(address, start, end - start) as fill:
            for at in range(0, len(data), 100_000):
                fill(data[at : at + 100_000])
        assert data == whole[start:end]


def test_a_source_says_what_it_lacks(source: SnapshotSource) -> None:
    for other in (replace(OWN, step=8), replace(OWN, rank=0), replace(OWN, world_size=3)):
        with pytest.raises(StateError, match="lacks the own part"):
            source.header(other)
    for start, size in [(-1, 2), (0, 1 << 40), (5, -1)]:
        with pytest.raises(StateError, match="has no bytes"), source.read(OWN, start, size):
            pass


def test_a_truncated_file_is_damaged_and_not_unreachable(source: SnapshotSource, shm: Path) -> None:
    os.truncate(slot_path(shm, 1, 0), 2 * BLOCK)
    with pytest.raises(StateError, match="was truncated"), source.read(OWN, 0, 2 * BLOCK) as fill:
        fill(memoryview(bytearray(2 * BLOCK)))


def test_both_ends_must_know_the_token(shm: Path) -> None:
    with listening(shm) as port:
        with pytest.raises(ConnectionError, match="does not belong to this job"):
            PeerSource(replace(port.address, token="0" * 32)).header(OWN)
        with contextlib.closing(PeerChannel(socket.create_connection((port.address.host, port.address.port)))) as untrusted_peer:
            untrusted_peer.send_bytes(GREETING + bytes(NONCE))
            untrusted_peer.send_bytes(untrusted_peer.receive_bytes(NONCE + PROOF)[NONCE:])  # the listener's own proof
            with contextlib.suppress(ConnectionError):
                untrusted_peer.send(ReadRange(OWN, 0, 10))
            with pytest.raises(ConnectionError):
                untrusted_peer.receive_bytes(1)


def test_an_eavesdropper_learns_no_token_and_cannot_replay_a_caller(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = bytearray()
    sendall = socket.socket.sendall
    with listening(shm) as port:
        with monkeypatch.context() as tap:
            tap.setattr(socket.socket, "sendall", lambda self, data, *flags: (sent.extend(data), sendall(self, data, *flags)))
            PeerChannel.open(port.address).close()
        assert len(sent) == len(GREETING) + NONCE + PROOF
        with contextlib.closing(PeerChannel(socket.create_connection((port.address.host, port.address.port)))) as replay:
            replay.send_bytes(bytes(sent))
            assert port.address.token.encode() not in sent + replay.receive_bytes(NONCE + PROOF)
            with contextlib.suppress(ConnectionError):
                replay.send(ReadRange(OWN, 0, 10))
            with pytest.raises(ConnectionError):
                replay.receive_bytes(1)


def test_silent_untrusted_peers_lock_no_agent_out(shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "MAX_UNTRUSTED_PEERS", 4)
    with listening(shm) as port, contextlib.ExitStack() as untrusted_peers:
        for _ in range(10):
            untrusted_peers.enter_context(socket.create_connection((port.address.host, port.address.port)))
        assert PeerSource(port.address).header(OWN).step == 7
