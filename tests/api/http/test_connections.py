"""Connections whose client is silent, slow or one of very many."""

from __future__ import annotations

import asyncio
import json
import select
import socket
import time
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

import httpx
import psutil
import pytest
from fastapi import FastAPI

from api.http import connections
from tests.api.conftest import TOKEN, Running

HEAD = "HTTP/1.1\r\nHost: x\r\n"
LINE, LENGTH = b"step 1: loss 0.5\n", 30_000_000
SHOWN = f"{HEAD}Authorization: Bearer {TOKEN}\r\n"


def ends_after(client: socket.socket, drip: bytes = b"") -> float:
    """Seconds until the server ends the connection, while ``drip`` goes on."""
    client.settimeout(0.1)
    began = time.monotonic()
    while time.monotonic() - began < 30:
        try:
            if drip:
                client.sendall(drip)
                time.sleep(0.05)
            if not client.recv(65536):
                break
        except TimeoutError:
            continue
        except OSError:
            break
    return time.monotonic() - began


@pytest.mark.slow
@pytest.mark.parametrize(
    ("begin", "drip"),
    [
        ("", b""),
        ("GET /healthz HTTP/1.1\r\nHost: x\r\n", b""),
        ("GET /healthz HTTP/1.1\r\nHost: x\r\nA: ", b"a"),
        (f"GET /healthz {HEAD}\r\n", b"G"),
        (f"POST /api/v1/jobs {HEAD}Content-Length: 1000000\r\n\r\n", b"a"),
        (f"POST /api/v1/jobs {HEAD}Transfer-Encoding: chunked\r\n\r\n", b"1\r\na\r\n"),
        ("nonsense\r\n\r\n", b"a"),
    ],
    ids=[
        "nothing",
        "half a request",
        "a dripping header",
        "a dripping second request",
        "a body after a refusal",
        "chunks after a refusal",
        "more after nonsense",
    ],
)
@pytest.mark.usefixtures("prompt_refusals")
def test_clients_that_keep_the_server_waiting(server: Running, monkeypatch: pytest.MonkeyPatch, begin: str, drip: bytes) -> None:
    monkeypatch.setattr(connections, "REQUEST_S", 1.0)
    monkeypatch.setattr(connections, "LINGER_S", 1.0)
    with server.connection() as client:
        client.sendall(begin.encode())
        assert 0.5 < ends_after(client, drip) < 20


@pytest.fixture
def long_log(server: Running) -> str:
    """Path of a log over REST that no socket buffer holds."""
    job_id = server.submit()["id"]
    folder = Path(server.control.layout.jobs) / job_id / "logs" / "a1" / "g0"
    folder.mkdir(parents=True)
    (folder / "rank-0.log").write_bytes(LINE * (LENGTH // len(LINE)))
    return f"/api/v1/jobs/{job_id}/logs?rank=0"


@pytest.mark.slow
def test_an_unread_response_times_out(server: Running, monkeypatch: pytest.MonkeyPatch, long_log: str) -> None:
    monkeypatch.setattr(connections, "UNREAD_S", 1)
    with server.connection() as client:
        client.sendall(f"GET {long_log} {SHOWN}\r\n".encode())
        assert client.recv(12) == b"HTTP/1.1 200"
        port = client.getsockname()[1]
        deadline = time.monotonic() + 30
        while any(found.raddr and found.raddr.port == port for found in psutil.Process().net_connections("tcp4")):
            assert time.monotonic() < deadline
            time.sleep(0.1)


@pytest.mark.exhaustive
def test_a_slow_reader_gets_the_whole_response(server: Running, monkeypatch: pytest.MonkeyPatch, long_log: str) -> None:
    for limit in ("REQUEST_S", "LINGER_S"):
        monkeypatch.setattr(connections, limit, 0.1)
    with server.connection() as client:
        client.sendall(f"GET {long_log} {SHOWN}Connection: close\r\n\r\n".encode())
        came = 0
        while data := client.recv(1024**2):
            came += len(data)
            time.sleep(0.01)
    assert came > LENGTH


@pytest.mark.slow
def test_the_operator_gets_a_response_while_others_hold_connections(
    server: Running, monkeypatch: pytest.MonkeyPatch, long_log: str
) -> None:
    monkeypatch.setattr(connections, "connection_limit", lambda: 20)
    with ExitStack() as stack:
        follower = stack.enter_context(server.connection())
        follower.sendall(f"GET {long_log}&follow=true&tail=0 {SHOWN}\r\n".encode())
        assert follower.recv(12) == b"HTTP/1.1 200"
        others = [stack.enter_context(server.connection()) for _ in range(100)]
        for other in others[::2]:
            with suppress(OSError):
                other.sendall(f"GET /api/v1/jobs {HEAD}\r\n".encode())
        assert httpx.get(f"{server.address}/api/v1/jobs", headers=dict(server.http.headers), trust_env=False).status_code == 200
        held = [found for found in psutil.Process().net_connections("tcp4") if found.raddr and found.laddr.port == server.port]
        assert len(held) <= 25  # those that were just closed may still be there
        log = Path(server.control.layout.jobs) / long_log.split("/")[4] / "logs" / "a1" / "g0" / "rank-0.log"
        with log.open("ab") as file:
            file.write(b"still here\n")
        assert any(b"still here" in line for line in follower.makefile("rb"))


@pytest.mark.slow
def test_room_is_made_for_several_at_once(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "connection_limit", lambda: 100)
    with ExitStack() as stack:
        clients = [stack.enter_context(server.connection()) for _ in range(101)]
        assert select.select(clients, [], [], 10)[0]
        assert server.http.get("/healthz").status_code == 200  # by now all of them have been looked at
        ended = select.select(clients, [], [], 0)[0]
        assert ended == clients[: len(ended)]  # the oldest
        assert len(ended) >= 10


def test_no_connection_escapes_the_limits_as_a_websocket(monkeypatch: pytest.MonkeyPatch) -> None:
    """uvicorn accepts WebSockets as soon as any other package installs a library for them."""
    monkeypatch.setattr("uvicorn.protocols.websockets.auto.AutoWebSocketsProtocol", asyncio.Protocol)
    config = connections.build_uvicorn_config(FastAPI())
    config.load()
    assert config.ws_protocol_class is None


@pytest.mark.exhaustive
@pytest.mark.usefixtures("prompt_refusals")
def test_what_anyone_can_send_is_not_logged(server: Running, caplog: pytest.LogCaptureFixture) -> None:
    for sent in (
        "nonsense\r\n\r\n",
        f"GET / {HEAD}Upgrade: websocket\r\nConnection: upgrade\r\n\r\n",
        "GET / " + HEAD + "a:\r\n" * 20_000,
        "POST / " + HEAD + "Content-Length: 50000\r\n\r\n" + "\n" * 50_000,
    ):
        with server.connection() as client:
            client.sendall(sent.encode())
            assert client.recv(9) == b"HTTP/1.1 "
            while client.recv(1000) if "POST" in sent else b"":
                pass
    assert {record.name for record in caplog.records} <= {"api.security.credentials"}


def test_body_lines_do_not_count_as_headers(server: Running) -> None:
    lines = "\n" * 1000
    body = f"{lines}{json.dumps(server.spec())}"
    with server.connection() as client:
        for _ in range(2):
            head = f"POST /api/v1/jobs/plan {SHOWN}Content-Length: {len(body)}\r\n"
            client.sendall(head.encode())
            time.sleep(0.05)
            client.sendall(f"\r\n{body}".encode())
            answer = HTTPResponse(client)
            answer.begin()
            assert (answer.status, "fits" in json.loads(answer.read())) == (200, True)


@pytest.mark.parametrize(("excess", "end", "status"), [(0, b"\r\n", b"200"), (1, b"", b"400")])
def test_header_lines_that_arrive_one_by_one_count_once(server: Running, excess: int, end: bytes, status: bytes) -> None:
    start = f"GET /healthz {HEAD}"
    lines = connections.HEAD_PARTS - start.count("\n") + excess
    with server.connection() as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.sendall(start.encode())
        for _ in range(lines):
            time.sleep(0.002)
            client.sendall(b"a: b\r\n")
        client.sendall(end)
        assert client.recv(12) == b"HTTP/1.1 " + status


@pytest.mark.parametrize(
    ("query", "reason"),
    [("names=some_metric&" * 400, "more than 200 header lines and query parameters"), ("names=" + "a" * 200_000, "64 KiB")],
    ids=["many parameters", "a long URL"],
)
@pytest.mark.parametrize("is_reused", [False, True])
def test_a_client_can_read_why_its_large_request_is_refused(
    server: Running, monkeypatch: pytest.MonkeyPatch, query: str, reason: str, is_reused: bool
) -> None:
    """This client sends its whole request before it reads, and the body is larger than the kernel's buffers."""
    monkeypatch.setattr(connections, "LINGER_S", 60.0)
    with closing(HTTPConnection("127.0.0.1", server.port, timeout=30)) as client:
        if is_reused:
            client.request("GET", "/healthz")
            client.getresponse().read()
        client.request("POST", f"/api/v1/jobs?{query}", body=bytes(12_000_000))
        answer = client.getresponse()
        problem = json.loads(answer.read())
    assert (answer.status, problem["code"]) == (400, "refused")
    assert reason in problem["detail"]


@pytest.mark.parametrize("method", ["HEAD", "GET", "POST"])
@pytest.mark.parametrize("path", ["/healthz", "/api/v1/jobs"])
@pytest.mark.usefixtures("prompt_refusals")
def test_a_broken_body_is_not_logged(server: Running, caplog: pytest.LogCaptureFixture, method: str, path: str) -> None:
    with server.connection() as client:
        client.sendall(f"{method} {path} {HEAD}Transfer-Encoding: chunked\r\n\r\nzz\r\n".encode())
        assert ends_after(client) < 15
    server.http.get("/healthz")  # the first request has ended by then
    assert {record.name for record in caplog.records} <= {"api.security.credentials", "httpx"}


def test_a_broken_body_gets_400(server: Running) -> None:
    with server.connection() as client:
        client.sendall(f"POST /api/v1/jobs {SHOWN}Transfer-Encoding: chunked\r\n\r\nzz\r\n".encode())
        assert client.recv(12) == b"HTTP/1.1 400"
