"""Coordinators that replace earlier ones, must end while they look for their agents, or get calls from a former leader."""

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

from tests.workers.local_agents import local_spec
from workers.contract.group_spec import Assignment, EndOrder, GroupSpec, ResumePolicy
from workers.contract.messages import GroupPhase, GroupReport, StaleServer
from workers.contract.orders import PrepareFiles
from workers.contract.secrets import Secrets
from workers.coordinator.agent_actors import join_arguments, split_arguments
from workers.coordinator.state_store import StateStore
from workers.policy.model.group import SavedGroup
from workers.policy.model.states import Ended, Launching, Training
from workers.system import clock

if TYPE_CHECKING:
    from tests.workers.local_group import Group

pytestmark = pytest.mark.slow

RAY_INLINE_BYTES = 100 * 1024  # bytes of an argument, its own addition included


def coordinated(spec: GroupSpec, patch: pytest.MonkeyPatch) -> AbstractAsyncContextManager[Group]:
    from tests.workers import local_group as coordinated

    return coordinated.coordinated(spec, patch)


async def wait_until_training(group: Group) -> None:
    await group.until(lambda: group.coordinator.group.generation.has_progressed and group.coordinator.group.ranks)


def test_a_coordinators_arguments_are_split_so_that_ray_sends_them_inline(tmp_path: Path) -> None:
    """What it would put into its object store may be gone when it makes the coordinator again."""
    spec, values = local_spec(tmp_path, command=("x" * 2**17,), env={"LARGE": "x" * 2**17}), {"TOKEN": "\1" * 2**14}
    pieces = split_arguments(spec, Secrets(values), 7)
    assert max(len(piece) for piece in pieces) < RAY_INLINE_BYTES
    same, secrets, fence = join_arguments(pieces)
    assert (same, secrets.values, fence) == (spec, values, 7)


def test_a_group_asked_to_end_during_agent_discovery_saves_its_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.coordinator.agents.FOLLOW_S", 0.5)

    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            group.kill_coordinator()
            (agent,) = group.actors.values()
            agent.responsive.clear()
            group.start_coordinator()
            await group.coordinator.assign(Assignment(end=EndOrder(0.1, save=True)), Secrets(), 1)
            asyncio.get_running_loop().call_later(1.0, agent.responsive.set)
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended))
            report = await group.coordinator.report()
            assert (len(report.checkpoints), report.unsaved) == (1, None)

    asyncio.run(run())


def kill_the_rank(group: Group) -> None:
    (pid,) = group.actors[0].agent.ranks.pids().values()
    os.kill(pid, signal.SIGKILL)


def test_a_successor_continues_a_launch_that_has_only_prepared_the_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent keeps that preparation, so the successor must know for which state it was made."""

    async def run() -> None:
        async with coordinated(local_spec(tmp_path, 1), monkeypatch) as group:
            await wait_until_training(group)
            agent = group.actors[0].agent
            kept: list[SavedGroup] = []

            async def kill_the_coordinator_and_prepare(order: PrepareFiles) -> tuple[str, ...] | None:
                if not kept:
                    kept.append(await group.saved_state())
                    group.kill_coordinator()
                return await type(agent).prepare_files(agent, order)

            monkeypatch.setattr(agent, "prepare_files", kill_the_coordinator_and_prepare)
            kill_the_rank(group)
            (saved,) = await group.until(lambda: kept)
            assert (type(saved.group.state), saved.group.generation.number) == (Launching, 1)
            group.start_coordinator()
            await group.until(lambda: group.coordinator.group.generation.number == 1)
            await wait_until_training(group)

    asyncio.run(run())


def test_no_order_leaves_before_its_state_is_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        given = local_spec(tmp_path, 1)
        async with coordinated(replace(given, restart=replace(given.restart, resume=ResumePolicy("last"))), monkeypatch) as group:
            await wait_until_training(group)
            group.store.responsive.clear()
            kill_the_rank(group)
            await asyncio.sleep(1.0)
            assert group.actors[0].agent.status().fenced_generation < 0
            group.store.responsive.set()
            await group.until(lambda: group.actors[0].agent.status().generation == 1)

    asyncio.run(run())


def test_report_and_event_numbers_keep_rising_after_a_takeover(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The server ignores reports and events whose numbers it has seen."""

    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            before, next_seq = await group.coordinator.report(), group.coordinator.group.event_log.next_seq
            group.kill_coordinator()
            group.start_coordinator()
            await wait_until_training(group)
            after = await group.coordinator.report()
            assert after.version > before.version
            assert after.events[-1].seq > next_seq

    asyncio.run(run())


def test_a_late_write_of_a_dead_coordinator_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            late = await group.saved_state()
            group.kill_coordinator()
            group.start_coordinator()
            await wait_until_training(group)
            await StateStore(group.spec.key).save(late)
            assert (await group.saved_state()).term == late.term + 1

    asyncio.run(run())


def test_a_rule_that_raises_loses_the_attempt_and_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> GroupReport:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            monkeypatch.setattr("workers.coordinator.decision_loop.decide_group", Mock(side_effect=KeyError("rank")))
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended))
            return await group.coordinator.report()

    report = asyncio.run(run())
    assert (report.outcome, report.reason, report.all_ranks_ended) == ("LOST", "InternalError", False)
    assert "KeyError('rank')" in report.message


def test_a_coordinator_that_was_paused_blames_no_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It wakes on a busy machine after 100 s, while an agent is about to answer."""
    monkeypatch.setattr("workers.coordinator.agents.POLL_S", 0.5)

    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            coordinator, (agent,), elapsed = group.coordinator, group.actors.values(), clock.seconds_since_boot
            agent.responsive.clear()
            await group.until(lambda: coordinator.agents.observations[0].missing_since)
            monkeypatch.setattr(clock, "seconds_since_boot", lambda: elapsed() + 100)
            coordinator._pace.wake()
            await group.until(lambda: not coordinator._pace.woken.is_set())  # it has decided
            agent.responsive.set()
            await group.until(lambda: coordinator.agents.observations[0].missing_since is None)
            assert coordinator.group.history.incidents == ()
            assert (type(coordinator.group.state), coordinator.group.generation.number) == (Training, 0)

    asyncio.run(run())


def test_a_coordinator_that_another_one_has_replaced_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray makes the next one, which learns the term that leads."""

    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            (actor,) = group.actors.values()
            await actor.agent.follow(group.coordinator.agents.term + 1)
            await group.until(lambda: group.exits)
            assert group.exits == [1]

    asyncio.run(run())


def test_a_group_is_clean_only_when_all_its_agents_have_said_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with coordinated(local_spec(tmp_path, nodes=2), monkeypatch) as group:
            await wait_until_training(group)
            group.kill_coordinator()
            group.can_create_agents.clear()  # its agents cannot be reached
            group.start_coordinator()
            assert not await group.coordinator.close(1)
            group.kill_coordinator()
            group.can_create_agents.set()
            group.start_coordinator()
            await wait_until_training(group)
            assert await group.coordinator.close(1)
            await group.until(lambda: all(task.done() for task in group.coordinator._tasks))
            assert all(actor.died for actor in group.actors.values())

    asyncio.run(run())


def test_a_server_that_does_not_lead_any_more_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with coordinated(local_spec(tmp_path), monkeypatch) as group:
            await wait_until_training(group)
            coordinator = group.coordinator
            await coordinator.report(5)
            orders: list[Callable[[int], Any]] = [
                coordinator.report,
                lambda fence: coordinator.assign(Assignment(end=EndOrder(0)), Secrets(), fence),
                coordinator.close,
            ]
            for order in orders:
                with pytest.raises(StaleServer, match="its fence is 5, and ours was 4"):
                    await order(4)
            await group.until(lambda: coordinator.group.fence == 5)
            group.kill_coordinator()
            group.start_coordinator(fence=1)
            await wait_until_training(group)
            with pytest.raises(StaleServer):
                await group.coordinator.assign(Assignment(end=EndOrder(0)), Secrets(), 4)
            assert (await group.coordinator.report(None)).phase is GroupPhase.RUNNING

    asyncio.run(run())
