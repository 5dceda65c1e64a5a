"""One task per machine at a time removes the leftovers of groups, no matter how many groups wait or how often they ask."""

import threading

import pytest

from orchestrator.cluster.driver import cleanup
from orchestrator.cluster.driver.cleanup import ClusterCleanup


class FakeRayTasks:
    """Stands in for Ray: a task ends when ``ready`` is set, and leaves ``stuck`` processes."""

    def __init__(self) -> None:
        self.begun: list[tuple[str, list[str]]] = []
        self.ready = threading.Event()
        self.stuck: dict[str, list[int]] = {}
        self.broken = False

    def begin(self, address: str, keys: list[str]) -> list[str]:
        self.begun.append((address, keys))
        return keys

    def result(self, keys: list[str]) -> dict[str, list[int]] | None:
        if self.broken:
            raise RuntimeError("the machine has left")
        return {key: self.stuck.get(key, []) for key in keys} if self.ready.is_set() else None


@pytest.fixture
def tasks() -> FakeRayTasks:
    return FakeRayTasks()


@pytest.fixture
def cluster_cleanup(tasks: FakeRayTasks, monkeypatch: pytest.MonkeyPatch) -> ClusterCleanup:
    monkeypatch.setattr(cleanup, "POLL_INTERVAL_S", 0.001)
    return ClusterCleanup(tasks.begin, tasks.result)


def test_groups_that_wait_share_the_next_task_the_oldest_first(tasks: FakeRayTasks, cluster_cleanup: ClusterCleanup) -> None:
    for _ in range(3):  # however often they ask
        for key in ("a.1", "b.1", "c.1"):
            assert cluster_cleanup.sweep(key, ["m"], 0.0) == ({}, ["m"])
    assert tasks.begun == [("m", ["a.1"])]
    tasks.ready.set()
    assert cluster_cleanup.sweep("c.1", ["m"], 5.0) == ({}, [])
    assert tasks.begun == [("m", ["a.1"]), ("m", ["b.1", "c.1"])]


def test_a_late_result_counts_for_the_next_request(tasks: FakeRayTasks, cluster_cleanup: ClusterCleanup) -> None:
    """Otherwise a machine that is always slower than the timeout would never finish."""
    assert cluster_cleanup.sweep("a.1", ["m"], 0.0) == ({}, ["m"])
    assert cluster_cleanup.sweep("b.1", ["m"], 0.0) == ({}, ["m"])
    tasks.ready.set()
    assert cluster_cleanup.sweep("b.1", ["m"], 5.0) == ({}, [])
    assert cluster_cleanup.sweep("a.1", ["m"], 0.0) == ({}, [])
    assert len(tasks.begun) == 2


def test_each_machine_has_its_own_task_and_reports_stuck_processes(tasks: FakeRayTasks, cluster_cleanup: ClusterCleanup) -> None:
    tasks.ready.set()
    tasks.stuck = {"a.1": [17]}
    assert cluster_cleanup.sweep("a.1", ["m", "n"], 5.0) == ({"m": [17], "n": [17]}, [])
    assert cluster_cleanup.sweep("b.1", ["n"], 5.0) == ({}, [])


def test_a_failed_task_is_reported_once_and_then_restarted(tasks: FakeRayTasks, cluster_cleanup: ClusterCleanup) -> None:
    tasks.broken = True
    with pytest.raises(RuntimeError, match="has left"):
        cluster_cleanup.sweep("a.1", ["m"], 5.0)
    tasks.broken = False
    tasks.ready.set()
    assert cluster_cleanup.sweep("a.1", ["m"], 5.0) == ({}, [])
    assert len(tasks.begun) == 2
