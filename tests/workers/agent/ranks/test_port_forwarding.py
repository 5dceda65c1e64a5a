"""A client's tunnel and a node's session, with real sockets and processes between them."""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from ipaddress import IPv6Address
from itertools import count

import pytest

from keepstep.common.tunnel import Tunnel
from keepstep.system.tcp_sockets import is_own_address
from workers.agent.ranks import execs
from workers.contract.orders import ExecInput

pytestmark = pytest.mark.slow
needs_ipv6 = pytest.mark.skipif(not is_own_address(IPv6Address("::1")), reason="this machine has no ::1")
ECHOES = """
import socket, sys, threading
def echo(connection):
    with connection:
        while data := connection.recv(65536):
            connection.sendall(data)
listener = socket.create_server((sys.argv[1], 0), family=socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET)
print(listener.getsockname()[1], flush=True)
while True:
    threading.Thread(target=echo, args=(listener.accept()[0],)).start()
"""


@contextmanager
def echo_in_job(host: str = "127.0.0.1") -> Iterator[tuple[int, subprocess.Popen[bytes]]]:
    """Yield a port and its process. This process plays the agent, so its children are the job's."""
    with subprocess.Popen([sys.executable, "-c", ECHOES, host], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        try:
            yield int(server.stdout.readline()), server
        finally:
            server.kill()


class Forwarded:
    def __init__(self, port: int) -> None:
        self.problems: list[str] = []
        self.tunnel = Tunnel(report=self.problems.append)
        self.session = execs.PortSession(port, "job-none.1.0@test")

    async def exchange(self) -> None:
        """Make each call twice, as after a lost answer."""
        offset = 0
        for number in count():
            sent = ExecInput(offset, await self.tunnel.take(50_000, 0))
            await self.session.write(sent)
            offset = await self.session.write(sent)
            await self.session.read(number)
            self.tunnel.feed((await self.session.read(number)).stdout)
            await asyncio.sleep(0)

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        ours, accepted = socket.socketpair()
        self.tunnel.forward(accepted)
        return await asyncio.open_connection(sock=ours)

    async def echo(self, data: bytes) -> bytes:
        """Send all, end the input, and return the answer, which is empty after a refusal."""
        reader, writer = await self.connect()
        with closing(writer), suppress(ConnectionResetError):
            writer.write(data)
            writer.write_eof()
            return await reader.read()
        return b""


@asynccontextmanager
async def forwarded(port: int) -> AsyncIterator[Forwarded]:
    ends = Forwarded(port)
    exchange = asyncio.create_task(ends.exchange())
    async with asyncio.timeout(60):
        yield ends
    exchange.cancel()


async def echo_once(port: int) -> tuple[bytes, str]:
    async with forwarded(port) as ends:
        return await ends.echo(b"hello"), "".join(ends.problems)


@pytest.mark.parametrize("host", ["127.0.0.3", "0.0.0.0", *(pytest.param(host, marks=needs_ipv6) for host in ("::1", "::"))])
def test_a_tunnel_finds_a_listener_at_any_address(host: str) -> None:
    with echo_in_job(host) as (port, _):
        assert asyncio.run(echo_once(port)) == (b"hello", "")


def test_a_reader_that_pauses_fills_no_memory_and_delays_no_other() -> None:
    async def check(port: int) -> None:
        async with forwarded(port) as ends:
            _, paused = await ends.connect()
            paused.write(bytes(60_000_000))
            messages = [os.urandom(size * 40_000) for size in range(30)]
            assert await asyncio.gather(*map(ends.echo, messages)) == messages
            assert paused.transport.get_write_buffer_size() > 40_000_000
            paused.transport.abort()
            while ends.tunnel._connections or ends.session._tunnel._connections:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    with echo_in_job() as (port, _):
        asyncio.run(check(port))


def test_connections_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    async def check(port: int) -> None:
        async with forwarded(port) as ends:
            assert sorted(await asyncio.gather(*map(ends.echo, [b"a"] * 3))) == [b"", b"a", b"a"]
            assert await ends.echo(b"b") == b"b"

    monkeypatch.setattr("keepstep.common.tunnel.MAX_CONNECTIONS", 2)
    with echo_in_job() as (port, _):
        asyncio.run(check(port))


def test_a_port_is_refused_if_it_is_unused_or_a_stranger_shares_it() -> None:
    with echo_in_job("127.0.0.3") as (port, _), socket.create_server(("127.0.0.1", port)):
        assert "a process outside the job" in asyncio.run(echo_once(port))[1]
    assert "nothing listens" in asyncio.run(echo_once(port))[1]


def test_a_stranger_that_takes_the_port_after_the_check_gets_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    def take_port(_: object) -> str:
        server.kill()
        server.wait()
        stranger.bind(("127.0.0.1", port))
        stranger.listen()
        return "127.0.0.1"

    monkeypatch.setattr(execs, "_choose_host", take_port)
    with echo_in_job() as (port, server), socket.socket() as stranger:
        assert "has just changed" in asyncio.run(echo_once(port))[1]
        with stranger.accept()[0] as connection:
            assert connection.recv(10) == b""
