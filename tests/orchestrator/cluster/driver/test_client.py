"""If the Ray driver process gets stuck, calls time out and a new driver replaces it. A program without Ray stands in for it."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar

import pytest

from orchestrator.cluster.connection import RayCluster, connect_cluster
from orchestrator.cluster.driver import client
from orchestrator.errors import Unavailable

HANGING_DRIVER = """
import sys, time
from multiprocessing.connection import Connection
server = Connection(int(sys.argv[1]))
server.recv()
server.send((0, True, None))
while (call := server.recv())[1] == "nodes":
    server.send((call[0], True, ()))
time.sleep(100)
"""


class AlwaysAliveCluster:
    """A cluster that is always alive."""

    here: ClassVar[dict[str, str]] = {}

    def open(self) -> tuple[str, dict[str, str]]:
        return "here:1", {}

    def gone(self) -> str | None:
        return None


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RayCluster]:
    monkeypatch.setattr(client, "PROGRAM", ["-c", HANGING_DRIVER])
    monkeypatch.setattr(client, "STUCK_S", 1.0)
    monkeypatch.setattr(client, "SEND_S", 1)
    monkeypatch.setattr(client, "PASS_LIMIT_S", 0.5)
    with connect_cluster(AlwaysAliveCluster(), "test", tmp_path / "said", threading.Event()) as cluster:
        yield cluster


def is_responding(cluster: RayCluster) -> bool:
    try:
        return cluster.nodes() == ()
    except Unavailable:
        return False


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize("keys", [1, 100_000], ids=["the driver reads the whole request", "the driver reads only part of the request"])
def test_a_stuck_driver_is_replaced(cluster: RayCluster, keys: int) -> None:
    assert is_responding(cluster)
    for _ in range(2):  # the first stops it
        with pytest.raises(Unavailable):
            cluster.groups.observe([("job-aaaaaaaaaaaa", number) for number in range(keys)], None)
    while not is_responding(cluster):
        pass
    assert cluster.problem is None


@pytest.mark.slow
@pytest.mark.parametrize("limits", [["MAX_RSS_BYTES"], ["MIN_LIFE_S"], ["MAX_RSS_BYTES", "MIN_LIFE_S"]])
def test_a_driver_is_due_for_replacement_only_if_it_is_both_large_and_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limits: list[str]
) -> None:
    monkeypatch.setattr(client, "PROGRAM", ["-c", HANGING_DRIVER])
    for name in limits:
        monkeypatch.setattr(client, name, 0)
    driver = client.DriverClient(client.ClusterAddress("here:1", {}, "test"), tmp_path / "said", lambda: None, lambda: None)
    problem = driver.problem
    driver.end()
    assert (problem is not None) == (len(limits) == 2)
