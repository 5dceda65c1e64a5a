"""The limits for clients without a token also hold over TLS."""

from __future__ import annotations

import asyncio
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
import trustme
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from api.http import connections
from api.server.serve import HttpServer, _reserve_port, _tls_options
from keepstep.client.transport import build_ssl_context
from orchestrator.settings import load_server_settings


async def echo(scope: Scope, receive: Receive, send: Send) -> None:
    with connections.trust_connection(scope, is_admin=False):
        body = await Request(scope, receive).body()
        await Response(body, headers={"scheme": scope["scheme"]})(scope, receive, send)


@pytest.fixture
def client(tmp_path: Path) -> Iterator[httpx.Client]:
    """A client of a server that runs ``echo`` over TLS."""
    certificate, key = tmp_path / "server.pem", tmp_path / "server.key"
    issued = trustme.CA().issue_cert("localhost")
    issued.cert_chain_pems[0].write_to_path(certificate)
    issued.private_key_pem.write_to_path(key)
    settings = load_server_settings(tmp_path, port=0, tls_certificate=certificate, tls_key=key)
    up = threading.Event()
    server = HttpServer(
        connections.build_uvicorn_config(echo, lifespan="off", timeout_graceful_shutdown=1, **_tls_options(settings)), up.set
    )
    with _reserve_port(settings) as listener:
        address = f"https://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=lambda: asyncio.run(server.serve(sockets=[listener])))
        thread.start()
        assert up.wait(60)
        with httpx.Client(base_url=address, verify=build_ssl_context(address, str(certificate)), trust_env=False, timeout=60) as made:
            yield made
        server.should_exit = True
        thread.join(60)


def test_the_oldest_unfinished_handshakes_give_way(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "connection_limit", lambda: 20)
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection(("127.0.0.1", client.base_url.port or 0))) for _ in range(50)]
        assert client.get("/").status_code == 200
        assert select.select(silent, [], [], 0)[0] == silent[:41]


def test_large_bodies_pass_in_both_directions(client: httpx.Client) -> None:
    body = bytes(range(256)) * 20_000
    for _ in range(2):
        answer = client.post("/", content=body)
        assert (answer.headers["scheme"], answer.content == body) == ("https", True)


def test_clients_that_ignore_the_end_of_tls_give_way(client: httpx.Client, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(connections, "connection_limit", lambda: 4)
    monkeypatch.setattr(connections, "LINGER_S", 0)
    context = build_ssl_context(str(client.base_url), str(tmp_path / "server.pem"))
    with ExitStack() as stack:
        held = []
        for _ in range(10):
            connection = stack.enter_context(context.wrap_socket(socket.create_connection(("127.0.0.1", client.base_url.port or 0), 10)))
            connection.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            while connection.recv(1000):
                pass
            held.append(connection)
        assert select.select(held, [], [], 0)[0] == held[:6]
        assert client.get("/").status_code == 200
