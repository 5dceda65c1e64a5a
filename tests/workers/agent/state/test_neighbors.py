"""What goes over the network between neighbors: a rank's own state, and the probes of their link."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.handshake import RANK_GREETING
from keepstep.snapshot.writing.neighbor import MAX_BYTES, NeighborSender
from keepstep.snapshot.writing.writer import SnapshotWriter
from workers.network import link_probes
from workers.replication.copies import list_copies, store_local_state
from workers.replication.inbox import SnapshotInbox
from workers.replication.peer_server import PeerServer
from workers.system.processes import CLUSTER_MARK

PLACE = RankPosition(rank=1, world_size=2, local_rank=0, local_world_size=1, generation=3)


def write(writer: SnapshotWriter, step: int, size: int = 100) -> None:
    writer.write(step, {"w": np.zeros(10_000)}, {"random": np.full(size, step, np.uint8)}, pin=False)


def test_the_newest_small_states_arrive_and_strangers_are_ignored(tmp_path: Path) -> None:
    async def receive() -> None:
        inbox = SnapshotInbox()
        port = PeerServer("127.0.0.1", inbox.receive)
        serving = asyncio.create_task(port.serve())
        stranger = SnapshotWriter(tmp_path, replace(PLACE, rank=0), 0, replace(port.address, token="wrong"))
        stale = SnapshotWriter(tmp_path, replace(PLACE, rank=2, generation=2), 0, port.address)
        writer = SnapshotWriter(tmp_path, PLACE, 0, port.address)
        for step in range(1, 6):
            for each in (stranger, stale, writer):
                write(each, step, MAX_BYTES if step == 4 else 100)
        while 5 not in [header.step for header, _ in inbox._received[1]]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for header, data in inbox.take(3):
            store_local_state(tmp_path, header, data if header.step != 3 else data[:-1] + b"!")
        serving.cancel()

    asyncio.run(asyncio.wait_for(receive(), 60))
    assert [(copy.rank, copy.step, copy.whole) for copy in list_copies(tmp_path)] == [(1, 2, False), (1, 5, False)]


def test_an_eavesdropper_learns_no_token_and_cannot_replay_a_rank(tmp_path: Path) -> None:
    sent, answered = bytearray(), bytearray()
    inbox = SnapshotInbox()
    port = PeerServer("127.0.0.1", inbox.receive)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, record: bytearray) -> None:
        with contextlib.closing(writer):
            while data := await reader.read(4096):
                record += data
                writer.write(data)

    async def tap(from_rank: asyncio.StreamReader, to_rank: asyncio.StreamWriter) -> None:
        from_port, to_port = await asyncio.open_connection(port.address.host, port.address.port)
        await asyncio.gather(forward(from_rank, to_port, sent), forward(from_port, to_rank, answered))

    def replay() -> None:
        with socket.create_connection((port.address.host, port.address.port)) as connection, contextlib.suppress(OSError):
            connection.sendall(sent)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):
                pass

    async def listen() -> None:
        serving = asyncio.create_task(port.serve())
        with contextlib.closing(await asyncio.start_server(tap, "127.0.0.1")) as tapped:
            writer = SnapshotWriter(tmp_path, PLACE, 0, replace(port.address, port=tapped.sockets[0].getsockname()[1]))
            write(writer, 1)
            while not inbox.take(PLACE.generation):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await asyncio.to_thread(replay)
        serving.cancel()

    asyncio.run(asyncio.wait_for(listen(), 60))
    assert port.address.token.encode() not in sent + answered
    assert not inbox.take(PLACE.generation)


def test_a_rank_at_its_limit_of_threads_trains_on_and_connects_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keepstep.snapshot.writing.neighbor.RECONNECT_S", 0.0)
    token = "a" * 32
    with socket.create_server(("127.0.0.1", 0)) as listener:
        neighbor = NeighborSender(PeerAddress(*listener.getsockname(), token))
        with mock.patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread")):
            neighbor.send(b"early")
        neighbor.send(b"later")
        with listener.accept()[0] as connection, connection.makefile("rb") as stream:
            assert stream.read(len(RANK_GREETING)) == RANK_GREETING


def test_training_does_not_wait_for_a_neighbor_that_stalls_after_the_handshake(tmp_path: Path) -> None:
    async def stall() -> None:
        inbox = SnapshotInbox()
        port = PeerServer("127.0.0.1", inbox.receive)
        serving = asyncio.create_task(port.serve())
        writer = SnapshotWriter(tmp_path, PLACE, 0, port.address)
        write(writer, 1)
        while not inbox.take(PLACE.generation):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for step in range(2, 21):  # this blocks the port's event loop
            write(writer, step, MAX_BYTES // 2)
        assert writer.newest_step == 20
        serving.cancel()

    asyncio.run(asyncio.wait_for(stall(), 60))


@pytest.mark.parametrize("neighbor", ["never reads", "is gone"])
def test_training_does_not_wait_for_a_neighbor(tmp_path: Path, neighbor: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        writer = SnapshotWriter(tmp_path, PLACE, 0, PeerAddress(*listener.getsockname(), "token"))
        if neighbor == "is gone":
            listener.close()
        for step in range(1, 41):
            write(writer, step, MAX_BYTES // 2)
    assert writer.newest_step == 40


def test_a_stalled_neighbor_is_not_a_broken_link(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(link_probes, "seconds_since_boot", lambda: now[0])

    def broken_after(seconds: float, restart_is_cheap: bool = False) -> list[float]:
        now[0] += seconds
        watched.probe(restart_is_cheap)
        time.sleep(0.02)  # for the kernel's handshake
        return [link.silent_s for link in watched.list_broken()]

    watched = link_probes.LinkMonitor("auto")
    with socket.create_server(("127.0.0.1", 0)) as stalled:  # accepts nothing
        address = stalled.getsockname()
        watched.connect([PeerAddress(*address, "token")])
        assert [broken_after(100) for _ in range(3)] == [[], [], []]
    assert [broken_after(0), broken_after(10), broken_after(0, restart_is_cheap=True), broken_after(1)] == [[], [], [10], [11]]
    with socket.create_server(address):
        assert [broken_after(1), broken_after(1)] == [[12], []]
    watched.connect(())


def test_no_link_of_the_built_in_cluster_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CLUSTER_MARK, "a cluster")
    monkeypatch.setattr(link_probes, "seconds_since_boot", itertools.count(step=1000).__next__)
    with socket.socket() as refuses:
        refuses.bind(("127.0.0.1", 0))
        for watched in (link_probes.LinkMonitor("auto"), link_probes.LinkMonitor(1.0)):
            watched.connect([PeerAddress(*refuses.getsockname(), "token")])
            for restart_is_cheap in (False, False, True):
                watched.probe(restart_is_cheap)
                assert watched.list_broken() == ()
            watched.connect(())
