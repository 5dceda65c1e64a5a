"""The store of ranks without torch, and the ports that they listen on."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from keepstep.rank import store
from keepstep.rank.agreement import Agreement
from keepstep.rank.listening import keep_local
from keepstep.rank.store import RemoteStore, ServedStore


@pytest.fixture
def served() -> Iterator[ServedStore]:
    opened = ServedStore(("127.0.0.1", 0))
    with opened.listener:
        yield opened
        opened.listener.shutdown(socket.SHUT_RDWR)


def test_ranks_follow_rank_0_whatever_a_stranger_sends(served: ServedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "ANSWER_S", 60)
    address = served.listener.getsockname()
    first, second = Agreement(served, 0, 2, "secret"), Agreement(RemoteStore(address), 1, 2, "secret")
    assert second.interval(8) is None
    with socket.create_connection(address) as stranger:
        stranger.sendall(b"keepstep/stop=1\n")
        for step in range(1000):
            first.post_interval(step, step + 1)
        for rank in (first, second):
            rank.agree_on_stop(1000, 1.0)
    assert (second.interval(999), second.interval(99), first.stop_at, second.stop_at) == (1000, None, 1002, 1002)


def test_a_silent_rank_0_is_not_asked_at_every_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "ANSWER_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        remote = RemoteStore(silent.getsockname())
        assert [remote.compare_set("key", "-", "-") for _ in range(3)] == [b"-"] * 3
        silent.accept()[0].close()
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            silent.accept()


@pytest.mark.parametrize(("host", "interface"), [("127.0.0.1", b"lo"), ("10.0.0.1", b"")])
def test_only_the_named_port_of_a_local_job_is_tied_to_loopback(host: str, interface: bytes) -> None:
    with socket.create_server(("127.0.0.1", 0)) as named, socket.create_server(("127.0.0.1", 0)) as other:
        keep_local(f"{host}:{named.getsockname()[1]}")
        assert [one.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).rstrip(b"\0") for one in (named, other)] == [interface, b""]
