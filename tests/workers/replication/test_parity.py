"""Parity and rebuilds between real ports, on snapshots that real writers took."""

import contextlib
import gc
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.layout import BLOCK
from keepstep.snapshot.slots import SectionKind, SlotSection, iter_headers
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from tests.workers.replication.ports import flip, listening
from workers.contract.agent_messages import HeldParity, ParityMember
from workers.replication.parity import BATCH_ROWS, SCRUB, ParityWriter
from workers.replication.parity_file import HEAD, ParityHeader, drop_parity, iter_parity_files, list_held_parity, row_offset
from workers.replication.parity_rebuild import ParitySource
from workers.replication.peer_port import PeerChannel
from workers.replication.sources import PeerSource, SectionAddress, SnapshotSource, section_size
from workers.system.background import start_thread

THREE_EQUAL_NODES = [[4 * BLOCK]] * 3


class Nodes:
    """One group. ``sizes``: for each node, the bytes of each rank's weights."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, sizes: Sequence[Sequence[int]]) -> None:
        self.shm = [Path(tempfile.mkdtemp(dir=folder)) for _ in sizes]
        self.ports = [stack.enter_context(listening(shm)).address for shm in self.shm]
        self.home = [node for node, ranks in enumerate(sizes) for _ in ranks]
        self.weights = [
            np.random.default_rng(rank).integers(0, 256, size, np.uint8) for rank, size in enumerate(s for n in sizes for s in n)
        ]
        self.size = len(self.home)
        self.writers = [SnapshotWriter(self.shm[node], RankPosition(rank, self.size, 0, 1, 0), 0) for rank, node in enumerate(self.home)]
        members = [ParityMember(port, tuple(r for r, home in enumerate(self.home) if home == node)) for node, port in enumerate(self.ports)]
        self.parity = [ParityWriter(shm, members[node + 1 :] + members[:node], self.size) for node, shm in enumerate(self.shm)]

    def snapshot(self, step: int) -> None:
        for writer, weights in zip(self.writers, self.weights, strict=True):
            weights[:8] += 1
            writer.write(step, {"shared": np.arange(100)}, {"weights": weights, "step": step}, pin=False)

    def protect(self, step: int, in_place: bool = False) -> None:
        """Take snapshots of ``step``, and write their parity on every node."""
        self.snapshot(step)
        for parity in self.parity:
            parity.protect(step, in_place)
            parity.keep({step})

    def source(self, rank: int) -> ParitySource:
        """The source knows nothing of the rank's own node."""
        node = self.home[rank]
        others = {other: self.ports[home] for other, home in enumerate(self.home) if home != node}
        return ParitySource(tuple(reversed(self.ports[node + 1 :] + self.ports[:node])), others)

    def read(self, source: SnapshotSource, rank: int, step: int, start: int = 0, size: int | None = None) -> bytes:
        address = SectionAddress(step, self.size, rank, SectionKind.OWN)
        data = memoryview(bytearray(section_size(source.header(address), SectionKind.OWN) if size is None else size))
        with source.read(address, start, len(data)) as fill:
            for at in range(0, len(data), BLOCK + 4321):
                fill(data[at : at + BLOCK + 4321])
        return bytes(data)

    def original(self, rank: int, step: int) -> bytes:
        return self.read(PeerSource(self.ports[self.home[rank]]), rank, step)

    def rebuilt(self, rank: int, step: int) -> bytes | None:
        """Return the rebuilt part if a reader would use it."""
        with contextlib.suppress(StateError):
            header = self.source(rank).header(SectionAddress(step, self.size, rank, SectionKind.OWN))
            data = memoryview(self.read(self.source(rank), rank, step))
            if SlotSection("", data[: header.own_arrays], data[header.own_arrays :]).matches_checksum(header.own_xxh3):
                return bytes(data)
        return None

    def list_mappings(self, node: int) -> list[str]:
        return [line for line in Path("/proc/self/maps").read_text().splitlines() if f"{self.shm[node]}/parity" in line]

    def file(self, node: int, step: int) -> tuple[Path, ParityHeader]:
        return next((path, head) for path, _, head in iter_parity_files(self.shm[node]) if head and head.step == step)


MakeNodes = Callable[[Sequence[Sequence[int]]], Nodes]


@pytest.fixture
def make_nodes(tmp_path: Path) -> Iterator[MakeNodes]:
    with contextlib.ExitStack() as stack:
        yield lambda sizes: Nodes(stack, tmp_path, sizes)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "sizes",
    [
        [[3 * BLOCK, 10], [BLOCK // 2, 2 * BLOCK]],
        [[5 * BLOCK], [5 * BLOCK], [5 * BLOCK], [5 * BLOCK]],
        [[9 * BLOCK + 7, 8], [BLOCK, 3 * BLOCK], [4 * BLOCK - 999, 8], [2 * BLOCK], []],
        [[3 * BLOCK], []],
    ],
    ids=["two mirrored nodes", "four equal nodes", "uneven sizes", "a node without training ranks"],
)
def test_any_range_of_any_rank_is_rebuilt_without_its_node(make_nodes: MakeNodes, sizes: list[list[int]]) -> None:
    nodes = make_nodes(sizes)
    nodes.protect(1)
    for rank in range(nodes.size):
        whole = nodes.original(rank, 1)
        assert nodes.rebuilt(rank, 1) == whole
        for start, stop in ((len(whole) // 3, len(whole) // 2), (len(whole) // 2, len(whole) - 3), (len(whole) - 9, len(whole))):
            assert nodes.read(nodes.source(rank), rank, 1, start, stop - start) == whole[start:stop]


def test_two_steps_take_two_stripes_of_memory_and_the_kept_one_is_never_touched(make_nodes: MakeNodes) -> None:
    nodes = make_nodes([[12 * BLOCK - 999]] * 4)
    nodes.protect(1)
    kept = nodes.file(0, 1)[0].read_bytes()
    for step in (2, 3, 4):
        nodes.snapshot(step)
        nodes.parity[0].protect(step)
    assert list_held_parity(nodes.shm[0]) == (HeldParity(1, 4, ((1, 2, 3),)), HeldParity(4, 4, ((1, 2, 3),)))
    assert sum(path.stat().st_size for path in nodes.shm[0].glob("parity*")) < 2 * 4.2 * BLOCK
    nodes.parity[0].keep({1, 4})
    nodes.snapshot(5)
    with pytest.raises(StateError, match=r"steps \[1, 4\] must stay"):
        nodes.parity[0].protect(5)
    assert nodes.file(0, 1)[0].read_bytes() == kept
    drop_parity(nodes.shm[0], lambda head: head.step <= 1)
    assert [held.step for held in list_held_parity(nodes.shm[0])] == [1]


def test_parity_in_place_takes_the_memory_of_one_step(make_nodes: MakeNodes) -> None:
    nodes = make_nodes([[3 * BLOCK]] * 2)
    for step, in_place in enumerate((False, False, True, True), 1):
        nodes.protect(step, in_place)
    assert list(nodes.shm[0].glob("parity*")) == [nodes.file(0, 4)[0]]
    assert len(nodes.list_mappings(0)) == 1
    assert nodes.rebuilt(1, 4) == nodes.original(1, 4)


def overwrite_half(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Protect step 1, then break the first node's connection while it writes step 2 in place."""
    nodes.protect(1, in_place=True)
    nodes.weights[1] += 1
    nodes.snapshot(2)
    send = PeerChannel.send_file

    def send_first_blocks(channel: PeerChannel, file: int, start: int, size: int) -> None:
        if size == BLOCK and start > 2 * BLOCK:
            channel.interrupt()
        send(channel, file, start, size)

    with monkeypatch.context() as patch, contextlib.suppress(ConnectionError):
        patch.setattr(PeerChannel, "send_file", send_first_blocks)
        nodes.parity[0].protect(2, in_place=True)


def test_half_overwritten_parity_is_neither_served_nor_built_upon(make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = make_nodes([[6 * BLOCK]] * 2)
    overwrite_half(nodes, monkeypatch)
    assert list_held_parity(nodes.shm[0]) == ()
    for step in (1, 2):
        with pytest.raises(StateError, match="has no backup"):
            nodes.read(nodes.source(1), 1, step)
    nodes.parity[0].protect(1, in_place=True)  # as after a restart from that step
    assert nodes.rebuilt(1, 1) == nodes.original(1, 1)


def test_a_restart_from_storage_unmaps_the_parity_of_a_broken_write(make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A mapping keeps the memory of a removed file, and an idle agent seldom collects garbage."""
    nodes = make_nodes([[6 * BLOCK]] * 2)
    gc.disable()
    try:
        overwrite_half(nodes, monkeypatch)
        restart_first_node(nodes, restored=0, ranks=(1,))
        deadline = time.monotonic() + 20
        while nodes.list_mappings(0) and time.monotonic() < deadline:
            time.sleep(0.01)
        assert nodes.list_mappings(0) == []
    finally:
        gc.enable()


def test_each_batch_of_rows_is_followed_by_a_pause_of_its_length(make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each block takes 1/16 s on this link."""
    nodes = make_nodes([[(3 * BATCH_ROWS - 1) * BLOCK]] * 2)
    nodes.snapshot(1)
    sent_s, pauses_s, receive = [], [], PeerChannel.receive_into
    monkeypatch.setattr(
        "workers.replication.parity.time", SimpleNamespace(monotonic=lambda: sum(sent_s) + sum(pauses_s), sleep=pauses_s.append)
    )
    monkeypatch.setattr(PeerChannel, "receive_into", lambda self, into: (sent_s.append(len(into) // BLOCK / 16), receive(self, into)))
    nodes.parity[0].protect(1)
    assert pauses_s == [BATCH_ROWS / 16] * 2
    assert nodes.parity[0].batches == 3


def test_new_groups_protect_the_restored_step_again_and_then_reuse_its_old_parity(make_nodes: MakeNodes) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.protect(1)
    for generation, ranks, held in ((1, (1, 2), ((1, 2),)), (2, (2, 1), ((1, 2), (2, 1)))):
        parity = ParityWriter(nodes.shm[0], [ParityMember(nodes.ports[rank], (rank,)) for rank in ranks], 3, generation, restored=1)
        parity.protect(1)
        assert list_held_parity(nodes.shm[0]) == (HeldParity(1, 3, held),)
        assert nodes.rebuilt(1, 1) == nodes.original(1, 1)
    nodes.snapshot(2)
    parity.protect(2)
    assert list_held_parity(nodes.shm[0]) == (HeldParity(1, 3, ((2, 1),)), HeldParity(2, 3, ((2, 1),)))


@pytest.mark.slow
def test_only_rows_that_changed_are_sent_again(make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = make_nodes([[12 * BLOCK]] * 4)
    nodes.protect(1)
    nodes.protect(2)
    sent, send = [], PeerChannel.send_file
    monkeypatch.setattr(PeerChannel, "send_file", lambda self, file, start, size: (sent.append(size), send(self, file, start, size)))
    nodes.protect(3)
    assert sum(sent) < 4 * 3.1 * BLOCK  # the first row of each stripe
    nodes.weights[2][7 * BLOCK] += 1
    nodes.protect(4)
    assert [nodes.rebuilt(rank, 4) for rank in range(4)] == [nodes.original(rank, 4) for rank in range(4)]


@pytest.mark.slow
def test_a_reused_file_follows_a_state_that_grows_and_shrinks(make_nodes: MakeNodes) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    for step, blocks in enumerate((4, 4, 9, 9, 1, 1), 1):
        nodes.weights = [np.resize(weights, blocks * BLOCK + step * rank) for rank, weights in enumerate(nodes.weights)]
        nodes.protect(step)
        assert [nodes.rebuilt(rank, step) for rank in range(3)] == [nodes.original(rank, step) for rank in range(3)]
    assert nodes.file(0, 6)[0].stat().st_size < 2 * BLOCK


def test_a_flipped_bit_in_a_row_that_never_changes_is_repaired(make_nodes: MakeNodes) -> None:
    nodes = make_nodes([[3 * BLOCK]] * 2)
    nodes.protect(1)
    flip(nodes.file(0, 1)[0], row_offset(2))
    assert nodes.rebuilt(1, 1) is None
    for step in range(2, 2 * SCRUB + 2):
        nodes.protect(step)
        if step % 2 and nodes.rebuilt(1, step):
            return
    pytest.fail("the damage stays")


@pytest.mark.parametrize("section", ["header", "arrays", "checksums", "description"])
def test_a_damaged_slot_gives_no_parity_and_no_wrong_rebuild(make_nodes: MakeNodes, section: str) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.protect(1)
    right = nodes.original(0, 1)
    _, _, path, header = next(iter_headers(nodes.shm[1], [1]))
    arrays, text = header.own_sections()
    flip(path, {"header": 40, "arrays": arrays.start + BLOCK + 5, "checksums": text.start, "description": text.stop - 1}[section])
    assert nodes.rebuilt(0, 1) == (None if section in ("header", "arrays") else right)
    holder = 2  # it covers stripe 1 of rank 1
    drop_parity(nodes.shm[holder], lambda _: False)
    with pytest.raises(StateError, match="rank 1 at step 1"):
        nodes.parity[holder].protect(1)
    assert list_held_parity(nodes.shm[holder]) == ()


@pytest.mark.parametrize(("section", "survives"), [("head", False), ("rows", False), ("checksums", True), ("description", True)])
@pytest.mark.parametrize("holder", [1, 2])
def test_a_flipped_bit_in_parity_is_never_used(make_nodes: MakeNodes, section: str, survives: bool, holder: int) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.protect(1)
    path, head = nodes.file(holder, 1)
    description = head.description_range(next(stripe for stripe in head.stripes if stripe.header.rank == 0))
    flip(path, {"head": 16, "rows": HEAD + BLOCK, "checksums": head.checksum_range.start, "description": description.start}[section])
    assert nodes.rebuilt(0, 1) == (nodes.original(0, 1) if survives else None)


def test_a_slot_that_is_overwritten_during_the_transfer_gives_no_parity(make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = make_nodes([[3 * BLOCK]] * 2)
    nodes.snapshot(1)
    send = PeerChannel.send_file

    def overwrite_first(channel: PeerChannel, file: int, start: int, size: int) -> None:
        if size == BLOCK and nodes.writers[1].newest_step == 1:
            nodes.snapshot(2)
            nodes.snapshot(3)
        send(channel, file, start, size)

    monkeypatch.setattr(PeerChannel, "send_file", overwrite_first)
    with pytest.raises(StateError, match="overwritten"):
        nodes.parity[0].protect(1)
    assert list_held_parity(nodes.shm[0]) == ()


def test_parity_takes_no_memory_that_is_not_free(make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.snapshot(1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2**20))
    with pytest.raises(OSError, match=r"needs 2 MiB more for a rank, but only 1 MiB are free\. Enlarge shared memory"):
        nodes.parity[0].protect(1)
    assert sum(path.stat().st_size for path in nodes.shm[0].glob("parity*")) < HEAD


def test_an_interrupt_does_not_wait_for_a_silent_node(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        parity = ParityWriter(tmp_path, [ParityMember(PeerAddress(*silent.getsockname(), "token"), (1,))], 2)
        call = start_thread(parity.protect, 1)
        with silent.accept()[0]:
            parity.interrupt()
            with pytest.raises(StateError, match="has ended"):
                call.result(20)


def restart_first_node(nodes: Nodes, restored: int, ranks: Sequence[int] = (1, 2)) -> None:
    """Begin the next generation on the first node."""
    parity = ParityWriter(nodes.shm[0], [ParityMember(nodes.ports[rank], (rank,)) for rank in ranks], len(ranks) + 1, 1, restored)
    parity.take_over(nodes.parity[0], restored)
    nodes.parity[0] = parity


@pytest.mark.parametrize("is_torn", [False, True])
def test_a_restart_discards_newer_parity_but_keeps_its_memory(make_nodes: MakeNodes, is_torn: bool) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.protect(1)
    nodes.protect(2)
    if is_torn:
        flip(nodes.file(0, 2)[0], 0)

    mapped = nodes.list_mappings(0)
    restart_first_node(nodes, restored=1)
    assert [held.step for held in list_held_parity(nodes.shm[0])] == [1]
    assert nodes.rebuilt(1, 1) == nodes.original(1, 1)
    nodes.protect(3)
    assert nodes.rebuilt(1, 3) == nodes.original(1, 3)
    assert (len(mapped), nodes.list_mappings(0)) == (2, mapped)


@pytest.mark.parametrize(
    ("restored", "ranks", "files"),
    [(0, (1, 2), 0), (1, (1,), 1), (1, (), 1)],
    ids=["a restart from storage", "a smaller group", "a single node"],
)
def test_a_restart_from_storage_or_with_fewer_nodes_frees_the_discarded_parity(
    make_nodes: MakeNodes, restored: int, ranks: tuple[int, ...], files: int
) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.protect(1)
    restart_first_node(nodes, restored, ranks)
    assert len(list(nodes.shm[0].glob("parity*"))) == files


def test_a_file_that_an_old_thread_may_still_write_is_not_reused(make_nodes: MakeNodes) -> None:
    nodes = make_nodes(THREE_EQUAL_NODES)
    nodes.protect(1)
    nodes.protect(2)
    nodes.snapshot(3)
    with nodes.parity[0]._reserving:  # holds the thread after it has opened its file
        call = start_thread(nodes.parity[0].protect, 3)
        while len(list_held_parity(nodes.shm[0])) == 2 and not call.done():
            time.sleep(0.001)
        restart_first_node(nodes, restored=2)
    assert list(nodes.shm[0].glob("parity*")) == [nodes.file(0, 2)[0]]
