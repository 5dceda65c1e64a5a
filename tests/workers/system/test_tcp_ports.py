"""Ports of jobs lie apart from each other and from outgoing connections, with free ones behind them."""

import socket

import pytest

from workers.system import network
from workers.system.network import BLOCK, FIRST, OUTGOING, PortBlock, ReservedPorts, find_interface, list_port_blocks

HOST = "127.0.0.1"


@pytest.mark.parametrize(("low", "high"), [(32_768, 60_999), (20_008, 65_000), (1024, 19_999)])
def test_no_port_of_a_block_is_used_for_outgoing_connections(low: int, high: int) -> None:
    found = list_port_blocks(low, high)
    assert found
    assert not {port for first in found for port in range(first, first + BLOCK)} & set(range(low, high + 1))
    assert all(first >= FIRST and first + BLOCK - 1 <= 65_535 for first in found)


def test_jobs_never_share_a_block(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "list_port_blocks", lambda *_: [21_008 + n * BLOCK for n in range(3)])
    held = [PortBlock(HOST) for _ in range(3)]
    low, high = map(int, OUTGOING.read_text().split())
    try:
        assert sorted(one.port for one in held) == [21_008, 21_008 + BLOCK, 21_008 + 2 * BLOCK]
        other = PortBlock(HOST)  # no block is left
        assert low <= other.port <= high
        other.free()
        held[1].free()
        again = PortBlock(HOST)
        assert again.port == held[1].port
        again.free()
    finally:
        for one in held:
            one.free()


def test_a_block_with_a_port_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "list_port_blocks", lambda *_: [22_000, 22_000 + BLOCK])
    with socket.create_server((HOST, 22_000 + 5)):
        block = PortBlock(HOST)
        assert block.port == 22_000 + BLOCK
        block.free()


def test_a_rank_may_listen_on_every_port_of_its_block() -> None:
    block = PortBlock(HOST)
    servers = [socket.create_server((HOST, block.port + n)) for n in range(BLOCK)]
    for server in servers:
        server.close()
    block.free()


@pytest.mark.skipif(find_interface("::1") is None, reason="needs IPv6")
def test_a_block_can_have_an_ipv6_address() -> None:
    block = PortBlock("::1")
    with socket.socket(socket.AF_INET6) as other, pytest.raises(OSError, match="in use"):
        other.bind(("::1", block.port))
    block.free()


def test_each_generation_gets_fresh_ports() -> None:
    reserved = ReservedPorts()
    first, again, second = (reserved.reserve(generation, "127.0.0.1", 2) for generation in (0, 0, 1))
    reserved.free()
    assert first == again
    assert len({*first, *second}) == 4
