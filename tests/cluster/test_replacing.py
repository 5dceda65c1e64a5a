"""Nodes die or are drained under a running job. It continues in the same attempt, from the memory of the other nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest

from tests.cluster.conftest import Job, Server, kill, running, wait_for
from tests.cluster.moving import assert_replaced, assert_undisturbed, finish, moving, node_of, wait_event
from tests.cluster.test_nodes import raylet_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running(tmp_path_factory.mktemp("three"), nodes=3) as server:
        yield server


def kill_everything(job: Job, rank: int) -> None:
    """Kill all processes of a rank's node at once."""
    raylet = psutil.Process(raylet_of(job.pid(rank)))
    processes = [raylet, *raylet.children(recursive=True)]
    for send in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                send(process)


def test_a_free_node_takes_over_also_under_a_new_coordinator(three: Server) -> None:
    job = moving(three, {"nodes": 2, "processes_per_node": 2})
    lost = node_of(job, 0)["id"]
    kill(raylet_of(job.pid(0)))
    assert_replaced(job, 1, lost)
    wait_for("the lost node is released", lambda: [node["index"] for node in job.items("attempts")[0]["nodes"]] == [1, 2])

    kill(*job.actors("Coordinator"))
    wait_event(job, "CoordinatorRestarted")
    lost = node_of(job, 2)["id"]
    kill_everything(job, 2)
    assert_replaced(job, 2, lost)

    kill(*job.actors("Coordinator"))  # none of the nodes with which it was created is left
    wait_event(job, "CoordinatorRestarted", 2)
    assert_undisturbed(job)
    job.assert_nothing_left()


def test_a_spare_takes_over_without_the_server(three: Server) -> None:
    job = moving(three, {"nodes": 2, "spare_nodes": 1})
    wait_for("the spare has an agent", lambda: len(job.actors("Agent")) == 3)
    lost, raylet = node_of(job, 1)["id"], raylet_of(job.pid(1))
    three.kill()
    kill(raylet)
    try:
        wait_for("a step of generation 1", lambda: ", 1, 1, [" in (job.home / "work" / "samples").read_text(), 120)
    finally:
        three.up()
    assert_replaced(job, 1, lost)
    wait_event(job, "NodeGranted", 2)  # the next spare
    finish(job)
    job.assert_nothing_left()
