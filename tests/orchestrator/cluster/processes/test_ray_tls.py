"""Ray's real client meets an impostor, such as a job that has taken the port of a dead head."""

import contextlib
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from orchestrator.cluster import tls
from orchestrator.errors import Unavailable
from workers.system import ray_tls

TOKEN = "5ec2e7" * 8
HTTP2_SETTINGS = b"\0\0\0\4\0\0\0\0\0"  # gRPC sends its first call after this frame
CALLS_THE_HEAD = "import sys, ray; ray._raylet.GcsClient(address=sys.argv[1])"
PEMS = {
    "no TLS": None,
    "the head": ray_tls.issue_pem(TOKEN, ["127.0.0.1"]),
    "an agent": ray_tls.issue_pem(TOKEN),
    "another cluster": ray_tls.issue_pem("f" * 64, ["127.0.0.1"]),
    "another host": ray_tls.issue_pem(TOKEN, ["10.0.0.1", "head"]),
}


@pytest.fixture(autouse=True)
def _environment() -> Iterator[None]:
    with mock.patch.dict(os.environ, RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=TOKEN, RAY_USE_TLS="1"):
        yield


@contextlib.contextmanager
def listen_as(role: str, folder: Path) -> Iterator[tuple[str, Future[bytes]]]:
    """Yield an address, and what its first client sends until it leaves or has sent the token."""
    context = None
    if pem := PEMS[role]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(ray_tls.write_pem(folder / "listener.pem", pem))
        context.set_alpn_protocols(["h2"])
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(60)
        yield f"127.0.0.1:{server.getsockname()[1]}", pool.submit(receive, server, context)


def receive(server: socket.socket, context: ssl.SSLContext | None) -> bytes:
    received = b""
    connection, _ = server.accept()
    with contextlib.suppress(OSError), context.wrap_socket(connection, server_side=True) if context else connection as stream:
        stream.sendall(HTTP2_SETTINGS)
        while TOKEN.encode() not in received and (data := stream.recv(65536)):
            received += data
    return received


@pytest.mark.slow
@pytest.mark.parametrize("role", ["the head", "no TLS", "an agent", "another cluster"])
def test_only_a_holder_of_the_token_receives_it(tmp_path: Path, role: str) -> None:
    tls.prepare_process(None, pem_path=tmp_path / "node.pem")
    with listen_as(role, tmp_path) as (address, received), subprocess.Popen([sys.executable, "-c", CALLS_THE_HEAD, address]) as client:
        try:
            assert (TOKEN.encode() in received.result(60)) == (role == "the head")
        finally:
            client.kill()


@pytest.mark.parametrize(
    ("use_tls", "role", "remedy"),
    [
        ("0", "the head", "Set RAY_USE_TLS=1 here too"),
        ("1", "no TLS", "Start `keepstep head` with RAY_USE_TLS=1"),
        ("1", "another cluster", "RAY_AUTH_TOKEN must be the same"),
        ("1", "another host", "Use the address that `keepstep head` has printed"),
    ],
)
def test_a_setting_that_differs_from_the_heads_is_named(tmp_path: Path, use_tls: str, role: str, remedy: str) -> None:
    os.environ["RAY_USE_TLS"] = use_tls
    with listen_as(role, tmp_path) as (address, _), pytest.raises(Unavailable, match=remedy):
        tls.prepare_process(address, pem_path=tmp_path / "node.pem")


@pytest.mark.parametrize("role", ["the head", "no TLS"])
def test_a_head_without_tls_is_recognized(tmp_path: Path, role: str) -> None:
    with listen_as(role, tmp_path) as (address, _):
        assert tls.lacks_tls(address) == (role == "no TLS")


@pytest.mark.parametrize("setting", [{"RAY_AUTH_TOKEN": "hunter2"}, {"RAY_AUTH_MODE": "disabled"}])
def test_no_certificate_comes_from_a_weak_token(setting: dict[str, str]) -> None:
    os.environ.update(setting)
    with pytest.raises(Unavailable, match="at least 32 characters"):
        tls.prepare_process(None)


@pytest.mark.slow
def test_a_head_without_a_token_is_told_how_to_make_one(tmp_path: Path) -> None:
    command = [Path(sys.executable).with_name("keepstep"), "head", "--address=127.0.0.1"]
    done = subprocess.run(command, env={"HOME": str(tmp_path)}, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode > 0
    assert "`openssl rand -hex 32` makes one" in done.stderr


def test_an_operators_own_certificates_stay() -> None:
    os.environ["RAY_TLS_CA_CERT"] = "/etc/ca.pem"
    tls.prepare_process("127.0.0.1:1")
    assert os.environ["RAY_TLS_CA_CERT"] == "/etc/ca.pem"


def test_unix_users_need_the_certificates_that_come_from_the_token(tmp_path: Path) -> None:
    tls.prepare_process(None, pem_path=tmp_path / "node.pem")
    tls.check_certificates_for_unix_user()
    ray_tls.write_pem(tmp_path / "node.pem", ray_tls.issue_pem("of an operator"))
    with pytest.raises(Unavailable, match="without RAY_TLS_"):
        tls.check_certificates_for_unix_user()
