"""A coordinator of many nodes: what it sends, and what it saves for its successor."""

import asyncio
import math
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.report import RankPhase
from tests.workers.local_agents import led, local_spec
from tests.workers.make import GENERATION, NO_RESTORE, NOW, VICTIM, group, observe, rank, spec, status
from workers.agent.ranks.rank_reports import urgent_fields
from workers.contract.agent_messages import BrokenLink, LaunchOrder
from workers.contract.messages import NodePlace
from workers.contract.orders import AdoptActiveNodes, LaunchRanks
from workers.coordinator import decision_loop
from workers.coordinator.decision_loop import CoordinatorCore
from workers.policy.checkpoint_schedule import choose_future_step
from workers.policy.lost_nodes import find_lost_nodes
from workers.policy.machine import decide_group
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Stopping, Training


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(Path(__file__).parents[3] / "benchmarks"))
    monkeypatch.setattr(decision_loop, "TIME_ACCOUNT_S", math.inf)
    return __import__("coordinator")


@pytest.mark.slow
def test_steps_send_nothing_and_orders_stay_small(bench: ModuleType) -> None:
    async def work(job: Any) -> None:
        await job.train(2.1)  # the server has got the ranks by then
        step, version = job.coordinator.group.progress.best_step, job.coordinator.core.version
        job.count()
        await job.until(lambda: job.calls["poll"] >= 512 and job.coordinator.group.progress.best_step > step + 1)
        assert job.calls.keys() == {"poll"}
        assert job.calls["poll"] <= 256 * (job.cost().seconds + 2)
        assert job.coordinator.core.version - version < job.calls["poll"] / 10, "decisions"
        assert job.sent["report"] < 20_000
        await job.restart()
        assert job.calls["StopRanks"] == 512
        assert job.largest["StopRanks"] < 300
        assert job.largest["LaunchRanks"] < 4000  # a few ports, but not all hosts
        assert job.largest["state"] < 512 * 150 + 10_000

    bench.with_job(512, work)


def training(nodes: int) -> tuple[CoordinatorCore, GroupObservation]:
    leader = CoordinatorCore(spec(nodes), 1, NOW)
    leader.group = group(Training(NOW - 10), given=spec(nodes), has_progressed=True, incarnations={n: f"i{n}" for n in range(nodes)})
    return leader, observe(*(status(n, rank(n)) for n in range(nodes)))


def test_the_server_gets_many_ranks_seldom_but_at_once_in_a_new_phase() -> None:
    leader, observation = training(512)
    reports = [leader.report(observation, NOW + later, stored=True) for later in (0, 1, 2)]
    assert [len(report.ranks) for report in reports] == [512, 0, 512]
    assert reports[2].version > reports[1].version
    leader.group = leader.group.enter(Stopping(NOW))
    assert leader.report(observation, NOW + 2, stored=True).ranks


@pytest.mark.parametrize(("nodes", "lost", "step"), [(2, {1}, 42), (1024, set(), 56)])
def test_rules_allow_for_slower_heartbeats(nodes: int, lost: set[int], step: int) -> None:
    port = PeerAddress("10.0.0.2", 1, "t")
    witness = status(0, peer_address=PeerAddress("10.0.0.1", 1, "t"), broken_links=(BrokenLink(port, 2.5),))
    others = (AgentObservation(n, status(n, peer_address=replace(port, port=n)), heard_at=NOW - 2.1) for n in range(1, nodes))
    observation = observe(AgentObservation(0, witness, heard_at=NOW), *others)
    assert find_lost_nodes(group(Training(NOW - 10), given=spec(nodes)), observation, NOW).keys() == lost
    assert choose_future_step([rank(n) for n in range(nodes)]) == step


def test_a_secondary_failure_is_not_judged_before_a_slow_heartbeat_is_overdue() -> None:
    leader, observation = training(1024)
    quiet = (replace(agent, heard_at=NOW - 0.2) for agent in observation.agents[1:])
    assert decide_group(leader.group, observe(status(0, VICTIM), *quiet), NOW + 5).reason == "WaitingForCulprit"


@pytest.mark.parametrize(("phase", "at_once"), [(RankPhase.EVAL, False), (RankPhase.PAUSED, True), (RankPhase.DONE, True)])
def test_a_phase_that_may_follow_each_step_waits_for_the_heartbeat(phase: RankPhase, at_once: bool) -> None:
    assert (urgent_fields(rank(0, step=41, phase=phase)) != urgent_fields(rank(0, phase=RankPhase.STEP))) == at_once


def test_an_agent_remembers_the_newest_active_nodes_and_trusted_hosts(tmp_path: Path) -> None:
    async def run() -> None:
        async with led(local_spec(tmp_path), script="") as one:
            (agent,), first, new = one.agents, one.spec.nodes[0], NodePlace(1, "n1")
            await one.until(lambda: agent.parts.launcher.ready)
            await agent.apply(1, AdoptActiveNodes((1, 9), (0, 1), (new,)))
            late = await agent.apply(1, AdoptActiveNodes((1, 8), (0,), ()))
            assert late.active_nodes_hash == replace(one.spec, nodes=(first, new)).active_nodes_hash
            for one.generation, hosts in ((GENERATION, ("10.9.9.9",)), (GENERATION + 1, ())):
                launched = await agent.apply(1, LaunchRanks(LaunchOrder(one.generation, NO_RESTORE, 1, "127.0.0.1", 1, False, hosts=hosts)))
                assert launched.generation == one.generation
                assert "10.9.9.9" in NodeFiles(agent.context.shm).trusted().read_text()
                await one.stop()

    asyncio.run(run())
