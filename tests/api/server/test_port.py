"""The server reserves its port early, but listens only once its cluster has started."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest
from fastapi import FastAPI

from api.server import connections
from api.server.serve import Server, _listening
from orchestrator.settings import Settings, load


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return load(tmp_path, host="127.0.0.1", port=free.getsockname()[1])


def test_the_port_stays_reserved_while_the_server_starts(settings: Settings) -> None:
    with _listening(settings) as listener, pytest.raises(OSError, match="Address already in use"):
        socket.create_server(listener.getsockname()).close()  # some kernels refuse its bind, others only its listen


async def answer_once(listener: socket.socket) -> bytes:
    """Serve one client, whose connection the server ends: the kernel remembers it at this port for a minute."""
    ready = asyncio.Event()
    server = Server(connections.config(FastAPI()), ready.set)
    serving = asyncio.create_task(server.serve(sockets=[listener]))
    await ready.wait()
    reader, writer = await asyncio.open_connection(*listener.getsockname())
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    answer = await reader.read()
    writer.close()
    server.should_exit = True
    await serving
    return answer


def test_a_server_can_start_right_after_the_one_before(settings: Settings) -> None:
    for _ in range(2):
        with _listening(settings) as listener:
            assert asyncio.run(answer_once(listener)).startswith(b"HTTP/1.1 404")


def test_a_client_is_answered_though_many_have_come_right_behind_it(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    """All of them wait when the server looks, as after a moment in which it was busy."""
    monkeypatch.setattr(connections, "most", lambda: 4 * connections.AT_ONCE)
    with ExitStack() as stack:
        listener = stack.enter_context(_listening(settings))
        listener.listen(1000)
        first, *_ = [stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(8 * connections.AT_ONCE)]
        first.sendall(b"GET / HTTP/1.0\r\n\r\n")
        asyncio.run(answer_once(listener))
        assert first.recv(12) == b"HTTP/1.1 404"


def test_small_answers_are_sent_without_delay(settings: Settings) -> None:
    async def option_of_a_connection(listener: socket.socket) -> int:
        ready = asyncio.Event()
        server = Server(connections.config(FastAPI()), ready.set)
        serving = asyncio.create_task(server.serve(sockets=[listener]))
        await ready.wait()
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await reader.readline()
        (connection,) = server.server_state.connections
        option = connection.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        writer.close()
        server.should_exit = True
        await serving
        return int(option)

    with _listening(settings) as listener:
        assert asyncio.run(option_of_a_connection(listener))
