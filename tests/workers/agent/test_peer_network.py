"""The probes of the link between neighbors."""

import itertools
import math
import socket
import time

import pytest

from keepstep.protocol.peer_address import PeerAddress
from workers.agent import peer_network
from workers.contract.agent_messages import NETWORK_S_GROWTH
from workers.system.processes import CLUSTER_MARK


def test_a_stalled_neighbor_is_not_a_broken_link(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(peer_network, "seconds_since_boot", lambda: now[0])

    def broken_after(seconds: float, restart_s: float = math.inf) -> list[float]:
        now[0] += seconds
        monitor.probe(restart_s)
        time.sleep(0.02)  # for the kernel's handshake
        return [link.silent_s for link in monitor.list_broken()]

    monitor = peer_network.LinkMonitor("auto")
    with socket.create_server(("127.0.0.1", 0)) as stalled:  # accepts nothing
        address = stalled.getsockname()
        monitor.connect([PeerAddress(*address, "token")])
        assert [broken_after(100) for _ in range(3)] == [[], [], []]
    assert [broken_after(0), broken_after(10), broken_after(0, restart_s=1), broken_after(1)] == [[], [], [10], [11]]
    with socket.create_server(address):
        assert [broken_after(1), broken_after(1)] == [[12], []]
    monitor.connect(())


@pytest.mark.parametrize(("restart_s", "limit_s"), [(3, 2.5), (120, 12), (4000, 20), (math.inf, 20)])
def test_the_automatic_limit_follows_the_cost_of_a_restart(restart_s: float, limit_s: float) -> None:
    monitor = peer_network.LinkMonitor("auto")
    monitor.probe(restart_s)
    assert monitor.limit_s == limit_s


def test_the_limit_grows_no_faster_than_the_coordinator_assumes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_network, "seconds_since_boot", itertools.count().__next__)
    monitor = peer_network.LinkMonitor("auto")
    monitor.probe(restart_s=0)
    with socket.socket() as refuses:
        refuses.bind(("127.0.0.1", 0))
        monitor.connect([PeerAddress(*refuses.getsockname(), "token")])
        for _ in range(5):  # the link is silent from the second probe on
            monitor.probe(restart_s=4000)
    monitor.connect(())
    assert monitor.limit_s == pytest.approx(2.5 + NETWORK_S_GROWTH * peer_network.PROBE_S)


def test_no_link_of_the_built_in_cluster_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CLUSTER_MARK, "a cluster")
    monkeypatch.setattr(peer_network, "seconds_since_boot", itertools.count(step=1000).__next__)
    with socket.socket() as refuses:
        refuses.bind(("127.0.0.1", 0))
        for monitor in (peer_network.LinkMonitor("auto"), peer_network.LinkMonitor(1.0)):
            monitor.connect([PeerAddress(*refuses.getsockname(), "token")])
            for restart_s in (math.inf, math.inf, 1):
                monitor.probe(restart_s)
                assert monitor.list_broken() == ()
            monitor.connect(())
