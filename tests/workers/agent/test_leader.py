"""When an agent without a leader ends itself."""

import asyncio
import subprocess

import pytest

from workers.agent import leader as leading
from workers.agent.leader import LeaderTracker
from workers.system.processes import CLUSTER_MARK, JOINABLE_MARK
from workers.system.ray_workers import RAYLET_PID


@pytest.mark.parametrize("marks", [(), (CLUSTER_MARK,), (CLUSTER_MARK, JOINABLE_MARK)])
def test_only_a_node_of_another_machine_can_be_cut_off(monkeypatch: pytest.MonkeyPatch, marks: tuple[str, ...]) -> None:
    """Ray confirms nothing: it is busy, or out of reach."""
    is_alone = marks == (CLUSTER_MARK,)
    for mark in marks:
        monkeypatch.setenv(mark, "a cluster")

    async def busy(*_: object, limit_s: float) -> None:
        raise TimeoutError

    monkeypatch.setattr(leading, "run_in_thread", busy)
    monkeypatch.setattr(leading, "CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr(leading, "RAY_PAUSE_S", 0.001)

    async def run() -> bool:
        leader = LeaderTracker("n0")
        later = leading.seconds_since_boot() + leading.CUT_OFF_S + 1
        monkeypatch.setattr(leading, "seconds_since_boot", lambda: later)
        try:
            await asyncio.wait_for(leader.wait_until_lost(), 0.5 if is_alone else 20)
        except TimeoutError:
            return False
        return True

    assert asyncio.run(run()) is not is_alone


@pytest.mark.parametrize("is_reaped", [False, True])
def test_an_agent_ends_with_its_raylet(monkeypatch: pytest.MonkeyPatch, is_reaped: bool) -> None:
    monkeypatch.setattr(leading, "CHECK_INTERVAL_S", 0.001)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as raylet:
        monkeypatch.setenv(RAYLET_PID, str(raylet.pid))
        leader = LeaderTracker("n0")
        with pytest.raises(TimeoutError):
            asyncio.run(asyncio.wait_for(leader.wait_until_lost(), 0.02))
        raylet.kill()
        if is_reaped:
            raylet.wait()
        asyncio.run(asyncio.wait_for(leader.wait_until_lost(), leading.CUT_OFF_S))
