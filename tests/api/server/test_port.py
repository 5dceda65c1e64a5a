"""The server reserves its port early, but listens only once its cluster has started."""

import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import product
from pathlib import Path

import pytest
from fastapi import FastAPI

from api.cli import doctor
from api.server.port_security import _bind_guard, guard_port
from api.server.serve import _listen, _reserve_port
from keepstep.client.errors import SettingsError
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from orchestrator.settings import ServerSettings, load_server_settings
from tests.api.conftest import serving_at
from tests.cluster.conftest import wait_for
from tests.users import NOBODY, needs_root


@pytest.fixture
def settings(tmp_path: Path) -> ServerSettings:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return load_server_settings(tmp_path, host="127.0.0.1", port=free.getsockname()[1])


def test_the_port_stays_reserved_while_the_server_starts(settings: ServerSettings) -> None:
    with _reserve_port(settings) as listener, pytest.raises(OSError, match="Address already in use"):
        socket.create_server(listener.getsockname()).close()  # some kernels refuse its bind, others only its listen


def answer_once(listener: socket.socket) -> bytes:
    """Serve one client, whose connection the server ends: the kernel remembers it at this port for a minute."""
    _listen(listener)
    with serving_at(listener, FastAPI()), socket.create_connection(listener.getsockname()) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return b"".join(iter(lambda: client.recv(1000), b""))


def test_a_server_can_start_right_after_the_one_before(settings: ServerSettings) -> None:
    for _ in range(2):
        with _reserve_port(settings) as listener:
            assert answer_once(listener).startswith(b"HTTP/1.1 404")


def hosts_others_can_bind(port: int) -> set[str]:
    """Return the addresses at which another user can listen."""
    taken = set()
    with ExitStack() as stack:
        stack.callback(os.seteuid, 0)
        os.seteuid(NOBODY)
        for host, reuse_port in product(("127.0.0.1", "0.0.0.0", "::1", "::"), (False, True)):
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            with suppress(OSError), socket.create_server((host, port), family=family, reuse_port=reuse_port):
                taken.add(host)
    return taken


@contextmanager
def starting_server(settings: ServerSettings) -> Iterator[socket.socket]:
    with _reserve_port(settings) as listener, guard_port(listener) as guards:
        embedded_cluster.EmbeddedCluster(settings.state_dir, port_guards=guards).open()
        yield listener


@pytest.mark.slow
@needs_root
def test_the_port_is_closed_to_jobs_until_their_cluster_ends(settings: ServerSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_record.ClusterRecord(secrets.token_hex(8), "127.0.0.1:1", "t", str(settings.state_dir / "ray"), 1)
    cluster_record.save_cluster(settings.state_dir, cluster)
    monkeypatch.setattr(embedded_cluster, "find_cluster", lambda _: cluster)
    with socket.create_server((settings.host, settings.port)) as older_release:
        answer_once(older_release)
    try:
        for _ in range(2):
            with starting_server(settings) as listener:
                assert hosts_others_can_bind(settings.port) == set()
                assert answer_once(listener).startswith(b"HTTP/1.1 404")
            assert hosts_others_can_bind(settings.port) == set()
        wait_for("one holder", lambda: len(cluster_record.list_guard_holders(cluster)) == 1, 5)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((settings.host, settings.port))
        assert doctor._check_port(settings).endswith("is free")
    finally:
        embedded_cluster.stop_cluster(settings.state_dir)
    wait_for("the port is free", lambda: settings.host in hosts_others_can_bind(settings.port), 5)


@needs_root
def test_a_guard_holds_even_if_the_machine_lacks_its_address(settings: ServerSettings) -> None:
    """A job that listens at :: would keep the server from starting again."""
    with socket.socket(socket.AF_INET6) as guard:
        _bind_guard(guard, ("2001:db8::1", settings.port))
        assert "::" not in hosts_others_can_bind(settings.port)


@needs_root
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_two_servers_never_share_a_port(settings: ServerSettings, host: str) -> None:
    other = settings.model_copy(update={"host": host})
    with _reserve_port(settings) as first, _reserve_port(other) as simultaneous:
        first.listen()
        with pytest.raises(SettingsError, match="already in use"), _reserve_port(other):
            pass
        with pytest.raises(SettingsError, match="already in use"):
            _listen(simultaneous)
