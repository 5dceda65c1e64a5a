"""A node on which a rank survives SIGKILL."""

from pathlib import Path

import psutil
import pytest

from keepstep.protocol.report import Source
from keepstep.system.process_tree import list_descendants
from tests.freezer import Freezer
from tests.workers.local_agents import led, local_spec
from workers.contract.agent_messages import LaunchOrder, RestoreOrder
from workers.contract.orders import LaunchRanks
from workers.policy.model.actions import TerminateRanks


@pytest.mark.exhaustive
async def test_a_node_with_a_stuck_rank_offers_its_snapshots_and_launches_only_once_it_has_ended(tmp_path: Path, freezer: Freezer) -> None:
    async with led(local_spec(tmp_path)) as group:
        (agent,) = group.agents
        await group.launch()
        await group.until(lambda: group.steps() >= 5, checkpointing=False)
        pid = agent.ranks.pids()[0]
        freezer.freeze(pid)

        await group.stop()
        stuck = agent.status()
        assert stuck.stuck_pids == (pid,)
        assert stuck.stopped
        assert stuck.stuck_s > 0
        step = max(snapshot.step for snapshot in stuck.own_snapshots)
        assert step >= 5

        restore = RestoreOrder(Source.MEMORY, step)
        await agent.apply(1, LaunchRanks(LaunchOrder(1, restore, step + 1, "127.0.0.1", 1, False)))
        assert agent.status().generation == 0

        await group.stop()
        assert agent.status().stuck_pids == (pid,)
        assert agent.status().stuck_s > 1.5 * stuck.stuck_s, "it counts from the first kill"

        freezer.thaw()
        await group.stop()
        assert (agent.status().stuck_pids, agent.status().stuck_s) == ((), 0.0)
        await group.launch(restore)
        await group.until(lambda: group.steps() > step, checkpointing=False)
        (report,) = agent.ranks.reports()
        assert (report.generation, report.restored) == (1, step)


IN_OWN_SESSION = """
import subprocess, time
subprocess.Popen(["sleep", "600"], start_new_session=True)
time.sleep(600)
"""


@pytest.mark.slow
async def test_the_child_of_a_stuck_rank_ends_before_its_node_counts_as_stopped(tmp_path: Path, freezer: Freezer) -> None:
    async with led(local_spec(tmp_path), IN_OWN_SESSION) as group:
        (agent,) = group.agents
        await group.launch()
        await group.until(lambda: agent.ranks.pids() and list_descendants(agent.ranks.pids()[0]), checkpointing=False)
        rank = psutil.Process(agent.ranks.pids()[0])
        (child,) = rank.children()
        await group.until(lambda: child.name() == "sleep", checkpointing=False)
        freezer.freeze(rank.pid)
        await group.stop()
        try:
            await group.until(lambda: child.status() == psutil.STATUS_ZOMBIE, within=5, checkpointing=False)
        finally:
            freezer.thaw()


@pytest.mark.slow
async def test_a_late_order_to_terminate_spares_the_next_generation(tmp_path: Path) -> None:
    async with led(local_spec(tmp_path)) as group:
        await group.launch()
        await group.launch()
        await group.until(lambda: group.steps() >= 1, checkpointing=False)
        await group.call(TerminateRanks(0))
        step = group.steps()
        await group.until(lambda: group.steps() > step + 20, checkpointing=False)
