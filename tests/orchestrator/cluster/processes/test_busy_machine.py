"""A start of the embedded cluster on a busy machine is repeated, and says what slows it down."""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from orchestrator.cluster import session
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from orchestrator.errors import Unavailable

IDLE_LOAD, HEAVY_LOAD = (0.1, 0.1, 0.1), (900.0, 900.0, 900.0)


@pytest.fixture
def tries(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Ids of the clusters that were begun; none of them comes up before the third."""
    begun: list[str] = []

    def launch(state_dir: Path, cluster: cluster_record.ClusterRecord, limit_s: float) -> str:
        begun.append(cluster.id)
        if len(begun) < 3:
            raise embedded_cluster.ClusterStartError("Ray did not start: too slow")
        return "127.0.0.1:1"

    monkeypatch.setattr(embedded_cluster, "launch_cluster", launch)
    return begun


def set_load_average(monkeypatch: pytest.MonkeyPatch, of: tuple[float, float, float]) -> None:
    monkeypatch.setattr(os, "getloadavg", lambda: of)


def test_a_busy_machine_gets_three_tries(tmp_path: Path, tries: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    set_load_average(monkeypatch, HEAVY_LOAD)
    assert embedded_cluster.start_cluster(tmp_path).address == "127.0.0.1:1"
    assert len(set(tries)) == 3  # nothing is shared with a try that failed
    embedded_cluster.stop_cluster(tmp_path)


def test_an_idle_machine_gets_one_try(tmp_path: Path, tries: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    set_load_average(monkeypatch, IDLE_LOAD)
    with pytest.raises(embedded_cluster.ClusterStartError, match=r"too slow$"):
        embedded_cluster.start_cluster(tmp_path)
    assert len(tries) == 1
    assert list(tmp_path.iterdir()) == []


def refuse() -> None:
    raise Unavailable("nothing answers")


def test_a_hanging_call_ends_early_when_the_liveness_check_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "KNOCKS_S", 0.01)
    free = threading.Event()
    hang: Callable[[], bool] = free.wait
    began = time.monotonic()
    with pytest.raises(Unavailable, match="nothing answers"):
        session.call_with_timeout(hang, 200.0, refuse)
    assert time.monotonic() - began < 100
    free.set()
