"""The rendezvous store of a generation. If it dies before the ranks meet, they fail without waiting for their timeout."""

import os
import signal
import socket
from pathlib import Path

import psutil
import pytest

from keepstep.protocol.report import Source
from keepstep.system.process_tree import list_descendants
from tests.workers.local_ranks import LocalRanks, ranked
from workers.contract.agent_messages import LaunchOrder, RestoreOrder

pytestmark = pytest.mark.exhaustive


@pytest.fixture(autouse=True)
def time_to_import_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlike that of a PyTorch job, the launcher of these tests has not imported it yet."""
    monkeypatch.setattr("workers.agent.ranks.launcher_client.OPEN_TIMEOUT_S", 120.0)


def find_listener_pid(one: LocalRanks, port: int) -> int:
    """The process below the launcher that listens there."""
    assert one.launcher.pid is not None
    found = [pid for pid in list_descendants(one.launcher.pid) for each in psutil.Process(pid).net_connections() if each.laddr.port == port]
    return found[0]


async def kill_store(one: LocalRanks, pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    await one.until(lambda: 1 not in one.launcher.stores)


async def test_the_store_listens_only_on_the_address_of_its_node(tmp_path: Path) -> None:
    async with ranked(tmp_path, "import time; time.sleep(600)") as one:
        port = await one.launcher.stores.open(1, "127.0.0.2")
        socket.create_connection(("127.0.0.2", port)).close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))


@pytest.mark.parametrize("when", ["before the launch", "after the launch"])
async def test_a_store_that_ends_before_the_ranks_met_ends_them(tmp_path: Path, when: str) -> None:
    async with ranked(tmp_path, "import time; time.sleep(600)") as one:
        await one.ranks.stop(0)
        port = await one.launcher.stores.open(1, "127.0.0.1")
        pid = find_listener_pid(one, port)
        if when == "before the launch":
            await kill_store(one, pid)
        one.ranks.launch(LaunchOrder(1, RestoreOrder(Source.NONE, 0), 1, "127.0.0.1", port, True), None)
        if when == "after the launch":
            await one.until(lambda: one.ranks.pids())
            await kill_store(one, pid)
        (report,) = await one.all_ended()
        assert (report.generation, report.signal, report.signaled_by_us) == (1, signal.SIGKILL, False)
        assert [(rank, reason) for rank, reason, _ in one.context.notes] == [(0, "Notice")]


STEPS = """
import time, keepstep
run = keepstep.start()
run.restore(state={"w": 0})
while True:
    run.step(state={"w": 0})
    time.sleep(0.01)
"""


def steps(one: LocalRanks) -> int:
    return one.ranks.reports()[0].step or 0


async def test_ranks_that_have_met_go_on_without_the_store(tmp_path: Path) -> None:
    async with ranked(tmp_path, STEPS) as one:
        await one.ranks.stop(0)
        port = await one.launcher.stores.open(1, "127.0.0.1")
        pid = find_listener_pid(one, port)
        one.ranks.launch(LaunchOrder(1, RestoreOrder(Source.NONE, 0), 1, "127.0.0.1", port, True), None)
        await one.until(lambda: steps(one) >= 2)
        await kill_store(one, pid)
        reached = steps(one)
        await one.until(lambda: steps(one) > reached + 10)
