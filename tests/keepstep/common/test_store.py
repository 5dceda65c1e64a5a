"""The store of ranks without torch, and the ports that they listen on."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from keepstep.common import agreement
from keepstep.common.agreement import RankAgreement, RemoteStore, ServedStore
from keepstep.common.untrusted_peers import listen_only_at


@pytest.fixture
def served() -> Iterator[ServedStore]:
    opened = ServedStore(("127.0.0.1", 0))
    with opened.listener:
        yield opened
        opened.listener.shutdown(socket.SHUT_RDWR)


def test_ranks_follow_rank_0_whatever_an_untrusted_peer_sends(served: ServedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "ANSWER_S", 60)
    address = served.listener.getsockname()
    first, second = RankAgreement(served, 0, 2, "secret"), RankAgreement(RemoteStore(address), 1, 2, "secret")
    assert second.interval(8) is None
    with socket.create_connection(address) as untrusted_peer:
        untrusted_peer.sendall(b"keepstep/stop=1\n")
        for step in range(1000):
            first.post_interval(step, step + 1)
        for rank in (first, second):
            rank.agree_on_stop(1000, 1.0)
    assert (second.interval(999), second.interval(99), first.stop_at, second.stop_at) == (1000, None, 1002, 1002)


def test_a_silent_rank_0_is_not_asked_at_every_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "ANSWER_S", 0.01)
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
        listen_only_at(f"{host}:{named.getsockname()[1]}")
        assert [one.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).rstrip(b"\0") for one in (named, other)] == [interface, b""]


KNOCK_AT_EACH_ADDRESS = """
import socket, subprocess, sys
from keepstep.common.untrusted_peers import listen_only_at

addresses = ["10.0.0.1", "203.0.113.1", "fd00::1", "2001:db8::1"]
subprocess.check_call(["ip", "link", "set", "lo", "up"])
for address in addresses:
    subprocess.check_call(["ip", "address", "add", address, "dev", "lo"])
listener = socket.create_server(("::", 20000), family=socket.AF_INET6, dualstack_ipv6=True)
listen_only_at(sys.argv[1])
for address in (*addresses, "127.0.0.1", "::1"):
    try:
        socket.create_connection((address, 20000), 0.3).sendall(address.encode())
    except TimeoutError:
        continue
    print(listener.accept()[0].recv(100).decode())
"""


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and iproute2 for a network namespace")
@pytest.mark.parametrize("host", ["10.0.0.1", "[fd00::1]"])
def test_a_port_in_a_cluster_does_not_answer_at_the_machines_public_addresses(host: str) -> None:
    answered = subprocess.check_output(["unshare", "--net", sys.executable, "-c", KNOCK_AT_EACH_ADDRESS, f"{host}:20000"], text=True)
    assert answered.split() == [host.strip("[]"), "127.0.0.1", "::1"]
