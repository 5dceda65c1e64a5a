"""The token of a server goes to that server and nowhere else."""

import http.server
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from api import server_record
from keepstep.cli.commands.options import connect
from keepstep.client import Client, ServerDown, SettingsError, discovery
from tests.api.cli.calls import keepstep

TOKEN = "the-token-of-the-local-server"


@contextmanager
def fake_server(status: int, location: str = "", body: bytes = b"<html>") -> Iterator[tuple[str, list[str | None]]]:
    """A server that answers every request in the same way: its address, and the credentials that it was sent."""
    seen: list[str | None] = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            seen.append(self.headers["Authorization"])
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            if location:
                self.send_header("Location", location)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}", seen
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def state_dir(tmp_path: Path) -> Iterator[Path]:
    """The state folder of a server at port 8765."""
    (tmp_path / "token").write_text(TOKEN)
    with server_record.publish_record(tmp_path, "http://127.0.0.1:8765", TOKEN):
        yield tmp_path


@pytest.mark.parametrize("name", ["127.0.0.1:8765", "localhost:8765/", "LOCALHOST:8765", "[::1]:8765//"])
def test_another_name_of_the_local_server_means_that_server(state_dir: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Use the address where the server listens. Another program may listen on the same port of ::1."""
    monkeypatch.setenv("KEEPSTEP_SERVER", f"http://{name}")
    assert discovery.find_server(state_dir) == discovery.ServerAddress("http://127.0.0.1:8765", TOKEN)


@pytest.mark.parametrize(
    "address",
    [
        "http://127.0.0.1:8766", "http://127.0.0.1", "https://127.0.0.1:8765", "http://127.0.0.1.example.org:8765", "http://10.0.0.1:8765",
        "http://127.0.0.1:8765@example.org:8765", "http://127.0.0.1:8765\\@example.org:8765",
    ],
)  # fmt: skip
def test_another_server_needs_its_own_token(state_dir: Path, monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    monkeypatch.setenv("KEEPSTEP_SERVER", address)
    with pytest.raises(SettingsError, match=r"^KEEPSTEP_TOKEN: is not set; set it to the token of the server at"):
        discovery.find_server(state_dir)
    monkeypatch.setenv("KEEPSTEP_TOKEN", "another")
    assert discovery.find_server(state_dir) == discovery.ServerAddress(address, "another")


def test_the_command_sends_no_token_to_another_server(state_dir: Path) -> None:
    with fake_server(200) as (address, seen):
        done = keepstep("ls", "--state-dir", str(state_dir), KEEPSTEP_SERVER=address)
    assert (done.returncode, seen) == (2, [])
    assert done.stderr.startswith("error: KEEPSTEP_TOKEN: is not set")


def test_a_redirect_is_reported_and_not_followed() -> None:
    with fake_server(200) as (other, seen), fake_server(302, f"{other}/x") as (address, asked):
        for command in (["ls"], ["logs", "a"], ["events", "-f", "a"]):
            done = keepstep(*command, KEEPSTEP_SERVER=address, KEEPSTEP_TOKEN=TOKEN)
            assert (done.returncode, seen) == (2, [])
            assert done.stderr.startswith(f"error: KEEPSTEP_SERVER: {address}/api/v1/")
            assert f"redirects to {other}/x, where the token is not sent" in done.stderr
    assert set(asked) == {f"Bearer {TOKEN}"}


@pytest.mark.parametrize("body", [b"<html>", b"[" * 100_000, b"\xff", b"null", b"[]"])
def test_a_foreign_server_is_reported(body: bytes) -> None:
    with fake_server(200, body=body) as (address, _):
        done = keepstep("get", "a", KEEPSTEP_SERVER=address, KEEPSTEP_TOKEN=TOKEN)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "is not a KeepStep server" in done.stderr


@pytest.mark.parametrize("status", [502, 504])
def test_a_proxy_without_its_server_counts_as_an_outage(status: int) -> None:
    """So downloads, uploads and `exec` wait for the server."""
    with fake_server(status) as (address, _), pytest.raises(ServerDown):
        Client(address, TOKEN).get("a")


def test_a_token_in_clear_text_causes_a_warning(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setenv("KEEPSTEP_TOKEN", TOKEN)
    for address, warned in (("http://127.0.0.1:1", 0), ("https://example.org", 0), ("http://example.org:1", 1)):
        monkeypatch.setenv("KEEPSTEP_SERVER", address)
        connect(None).close()
        assert capsys.readouterr().err.count("unencrypted") == warned
