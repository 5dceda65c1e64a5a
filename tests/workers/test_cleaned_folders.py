"""Real ranks train on while something cleans /dev/shm and /tmp, while Ray kills their agent for memory, or over many restarts."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import signal
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from keepstep.common.network.untrusted_peers import _is_trusted, set_trusted_peers
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.report import Source
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.reporting.metric_buffer import GROWTH, MetricBuffer
from keepstep.reasons import EventReason
from keepstep.snapshot.formats.slots import list_snapshots
from keepstep.snapshot.writing import slot_file, writer
from tests.workers import make
from tests.workers.local_agents import led_spec
from workers.agent.actor import Agent
from workers.policy.model.group import CoordinatorState
from workers.policy.model.observation import AgentEvent
from workers.policy.restart import is_known_cleaning
from workers.system.descriptors import closing_fd

if TYPE_CHECKING:
    from tests.workers.local_group import Group

WAIT_S = 90.0
CLEANED = EventReason.FOLDERS_CLEANED
STRANGER = 61234
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
SCRIPT = """
import time
import numpy as np
import keepstep
run = keepstep.start()
weights = run.restore(state=np.zeros(1000)).state
while True:
    assert (weights == run.steps).all()
    while run.steps >= int(open("until").read() or 0):
        time.sleep(0.02)
    run.step(state=(weights := weights + 1), loss=1.0)
"""


@pytest.mark.parametrize(
    ("said", "age_s", "noted", "known"),
    [
        (CLEANED, 59, CLEANED, True),
        (CLEANED, 61, CLEANED, False),
        (EventReason.COLD_START, 1, CLEANED, False),
        (EventReason.COLD_START, 1, EventReason.COLD_START, False),
    ],
)
def test_one_cleaning_of_many_nodes_is_one_event(said: EventReason, age_s: float, noted: EventReason, known: bool) -> None:
    group = make.group(CoordinatorState.TRAINING).with_event(make.NOW - age_s, said, "on node 1")
    assert is_known_cleaning(group, AgentEvent(noted, "on node 2"), make.NOW) is known


@pytest.mark.parametrize(("free", "kept"), [([1 << 30] * 2, [(1, True), (2, False)]), ([0, 1 << 30], [(2, False)]), ([0, 0], [])])
def test_slots_return_as_far_as_they_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: list[int], kept: list[Any]) -> None:
    monkeypatch.setattr(writer, "FOLDER_WAIT_S", 0.0)
    (shm := tmp_path / "shm").mkdir()
    snapshots = writer.SnapshotWriter(shm, writer.RankPosition(0, 1, 0, 1, 0), 0)
    for step in (1, 2):
        snapshots.write(step, {"w": np.full(10, step)}, {}, pin=step == 1)
    shutil.rmtree(shm)
    snapshots.recreate_slots()
    assert snapshots.list_steps() == [1, 2], "without a folder, the rank keeps them"
    shm.mkdir()
    answers = iter(free)
    monkeypatch.setattr(slot_file, "free_bytes", lambda _: next(answers))
    snapshots.recreate_slots()
    assert [(held.step, held.pinned) for held in list_snapshots(shm, [0], verify=True) if held.valid] == kept
    assert snapshots.write(3, {"w": np.full(10, 3)}, {}, pin=False)


def test_a_removed_metric_buffer_still_grows(tmp_path: Path) -> None:
    buffer = MetricBuffer(tmp_path, 0, lambda _, text: pytest.fail(text))
    buffer.append(1, 0.0, {"loss": 1.0})
    NodeFiles(tmp_path).metrics(0).unlink()
    for step in range(2, GROWTH + 2):
        buffer.append(step, 0.0, {"loss": 1.0})


def agents_of(group: Group) -> list[Agent]:
    return [actor.agent for _, actor in sorted(group.actors.items())]


def messages(group: Group, reason: EventReason) -> list[str]:
    return [event.message for event in group.coordinator.group.event_log.events if event.reason == reason]


async def train(group: Group, step: int) -> None:
    await asyncio.to_thread(Path(group.spec.storage_url, "work", "until").write_text, str(step))
    await group.until(lambda: [agent.snapshots.redundancy.safe_steps().in_memory for agent in agents_of(group)] == [step] * 2, WAIT_S)


def run(folder: Path, patch: pytest.MonkeyPatch, story: Callable[[Group], Awaitable[None]]) -> None:
    from tests.workers.local_group import coordinated

    async def main() -> None:
        async with coordinated(led_spec(folder, 2, every_steps=5), patch, SCRIPT) as group:
            await train(group, 3)
            await group.until(lambda: all(agent.ranks.finished_step() == 3 for agent in agents_of(group)), WAIT_S)
            await story(group)

    asyncio.run(main())


def remove_all(agents: list[Agent]) -> None:
    for folder in (folder for agent in agents for folder in (agent.context.shm, agent.context.tmp)):
        shutil.rmtree(folder, ignore_errors=True)


def remove_one_slot(agents: list[Agent]) -> None:
    NodeFiles(agents[1].context.shm).snapshot(1, 0).unlink()


def remove_one_tmp(agents: list[Agent]) -> None:
    shutil.rmtree(agents[0].context.tmp)


@pytest.mark.exhaustive
@pytest.mark.parametrize("clean", [remove_all, remove_one_slot, pytest.param(remove_one_tmp, marks=pytest.mark.exhaustive)])
def test_checkpoints_go_on_and_a_kill_loses_no_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clean: Any) -> None:
    async def story(group: Group) -> None:
        clean(agents := agents_of(group))
        await train(group, 7)
        await group.until(lambda: group.coordinator.group.checkpoint_step == 5 and messages(group, CLEANED), WAIT_S)
        assert group.coordinator.group.generation.number == 0
        for agent in agents:
            assert StatusPage.open(NodeFiles(agent.context.shm).status_page(agent.context.index)).step >= 6
            for folder in (agent.context.shm, agent.context.tmp):
                with closing_fd(os.open(folder, os.O_RDONLY)) as held, pytest.raises(BlockingIOError):
                    fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as systemd-tmpfiles does
        os.kill(agents[1].ranks.pids()[1], signal.SIGKILL)
        await group.until(lambda: group.coordinator.group.generation.number == 1, WAIT_S)
        await train(group, 8)
        restore = group.coordinator.group.restore
        assert (restore.source, restore.step) == (Source.MEMORY, 7)
        assert len(messages(group, CLEANED)) == 1

    run(tmp_path, monkeypatch, story)


@pytest.mark.exhaustive
def test_the_incident_names_rays_memory_monitor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from ray.exceptions import OutOfMemoryError

    from tests.workers import local_group

    async def story(group: Group) -> None:
        monkeypatch.setattr(local_group, "ActorDiedError", OutOfMemoryError("low on memory"))
        await group.kill_agent(1)
        (failure,) = await group.until(lambda: messages(group, EventReason.FAILURE), WAIT_S)
        assert "Ray killed it because the node was low on memory" in failure

    run(tmp_path, monkeypatch, story)


@pytest.mark.exhaustive
def test_a_status_does_not_grow_with_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.agent.node_context.NOTED_LAUNCHES", 2)

    async def story(group: Group) -> None:
        agent = agents_of(group)[1]
        agent.context.notes.add(1, EventReason.SNAPSHOTS_DEGRADED, "0")
        for generation in range(1, 5):
            agent.context.notes.add(1, EventReason.VARIABLE_IGNORED, str(generation))
            os.kill(agent.ranks.pids()[1], signal.SIGKILL)
            await group.until(lambda new=generation: agent.ranks.generation == new, WAIT_S)
            await train(group, 3 + generation)
        assert [text for *_, text in agent.status().notes if text.isdigit()] == ["0", "4"]
        assert messages(group, EventReason.SNAPSHOTS_DEGRADED) + messages(group, EventReason.VARIABLE_IGNORED) == list("01234")

    run(tmp_path, monkeypatch, story)


@as_root
def test_files_that_a_stranger_has_planted_are_neither_believed_nor_filled(tmp_path: Path) -> None:
    files = NodeFiles(tmp_path)
    set_trusted_peers(tmp_path, ["127.0.0.1"], "")
    assert _is_trusted(tmp_path, ip_address("127.0.0.1"), is_local=True)
    for file in (files.trusted(), files.snapshot(0, 0)):
        file.touch()
        os.chown(file, STRANGER, STRANGER)
    assert not _is_trusted(tmp_path, ip_address("127.0.0.1"), is_local=True)
    with pytest.raises(PermissionError):
        slot_file.SlotFile(files.snapshot(0, 0))._map(100)
    (tmp_path / "launcher.new").symlink_to(tmp_path / "victim")
    write_atomically(files.launcher_config(), b"state")
    assert not (tmp_path / "victim").exists()
