"""Checkpoint tasks when storage fails, hangs or responds late, and when generations or coordinators end meanwhile."""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keepstep.snapshot.checkpoint_format import FileEntry, NodeShare
from tests.workers.make import GENERATION, spec
from workers.checkpoint.catalog import list_checkpoints
from workers.checkpoint.writer import commit_checkpoint
from workers.contract.messages import CheckpointRecord
from workers.contract.orders import (
    AbandonShare,
    AgentOrder,
    WriteShare,
)
from workers.coordinator import checkpoint_tasks
from workers.coordinator.checkpoint_tasks import CheckpointTasks
from workers.policy.model.actions import (
    CheckpointSaved,
    CheckpointsPruned,
    CheckpointTask,
    PruneCheckpoints,
    SaveCheckpoint,
    TaskFailed,
    TaskResult,
    VerifyCheckpoint,
)
from workers.storage.folders import LocalFolder

SHARE = NodeShare(0, 1, [0], [], "")
SAVE = SaveCheckpoint(GENERATION, 40)


class TasksWithStubAgent:
    """One agent, which does nothing but answer ``answers[type(order)]``, or None."""

    def __init__(self, storage: Path) -> None:
        self.storage = storage
        self.orders: list[AgentOrder[Any]] = []
        self.answers: dict[type, Callable[[], Any]] = {WriteShare: lambda: [SHARE]}
        self.tasks = CheckpointTasks(spec(nodes=1, storage_url=str(storage)), self.call, list, lambda: math.inf, time.time, lambda: None)
        self.tasks.committer.committing_generation = GENERATION

    async def call(self, order: AgentOrder[Any], without: Collection[int] = ()) -> dict[int, Any]:
        self.orders.append(order)
        answer = self.answers.get(type(order), lambda: None)()
        return {0: await answer if asyncio.iscoroutine(answer) else answer}

    async def run(self, task: CheckpointTask) -> tuple[TaskResult, ...]:
        self.tasks.start(task)
        self.tasks.start(task)  # as each decision does until it has ended
        await asyncio.wait_for(self.tasks.running[task], 10)
        return self.tasks.results()

    def steps(self) -> list[int]:
        return [c.step for c in list_checkpoints(str(self.storage)) if c.problem is None]


@pytest.mark.parametrize("leading", [None, GENERATION + 1])
def test_a_generation_that_has_failed_commits_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leading: int | None) -> None:
    """The next one may go back behind that step."""
    monkeypatch.setattr(checkpoint_tasks, "PROGRESS_CHECK_S", 0.01)

    async def run() -> None:
        harness = TasksWithStubAgent(tmp_path)

        async def slowly() -> Any:
            harness.tasks.committer.committing_generation = leading
            await asyncio.sleep(20)

        harness.answers[WriteShare] = slowly
        assert await harness.run(SAVE) == (TaskFailed(SAVE, "generation 3 ended before the commit", unwanted=True),)
        assert AbandonShare(40) in harness.orders
        assert harness.steps() == []

    asyncio.run(run())


def test_an_agent_that_freezes_is_not_mistaken_for_storage_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_tasks, "ABANDON_S", 0.01)
    harness = TasksWithStubAgent(tmp_path)

    def freezes() -> Any:
        monkeypatch.setattr(checkpoint_tasks, "STALL_S", 0.4)
        return asyncio.sleep(20)

    harness.answers = dict.fromkeys((WriteShare, AbandonShare), freezes)
    assert asyncio.run(harness.run(SAVE)) == (
        TaskFailed(SAVE, "KeepStep's process on a node stopped responding during the write", agent_died=True),
    )


@pytest.mark.parametrize(("flush_s", "expected"), [(240, CheckpointSaved), (360, TaskFailed)])
def test_a_flush_may_take_minutes_but_not_forever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flush_s: int, expected: type) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(checkpoint_tasks, "time", clock)
    monkeypatch.setattr(checkpoint_tasks, "PROGRESS_CHECK_S", 0)

    async def flush() -> list[NodeShare]:
        clock.monotonic = lambda: flush_s
        for _ in range(100):  # let the coordinator check the progress
            await asyncio.sleep(0)
        return [SHARE]

    harness = TasksWithStubAgent(tmp_path)
    harness.answers[WriteShare] = flush
    (result,) = asyncio.run(harness.run(SAVE))
    assert isinstance(result, expected)


def test_storage_is_to_blame_if_it_lacks_what_a_node_has_written(tmp_path: Path) -> None:
    lost_file = FileEntry("rank-0.safetensors", bytes=10, xxh3="0" * 16, node=0, index_bytes=1, index_xxh3="0" * 16)
    harness = TasksWithStubAgent(tmp_path)
    harness.answers[WriteShare] = lambda: [replace(SHARE, files=[lost_file])]
    (result,) = asyncio.run(harness.run(SAVE))
    assert result.storage_away


def test_what_a_coordinator_committed_before_it_ended_is_found(tmp_path: Path) -> None:
    async def run() -> None:
        (first,) = await TasksWithStubAgent(tmp_path).run(SAVE)
        assert isinstance(first, CheckpointSaved)
        second = TasksWithStubAgent(tmp_path)
        assert await second.run(SAVE) == (first,)
        assert second.orders == []

    asyncio.run(run())


def test_a_mark_that_cannot_be_written_does_not_make_a_checkpoint_fail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    size = LocalFolder.size
    monkeypatch.setattr(LocalFolder, "size", lambda folder, name: None if name == "committed" else size(folder, name))
    (tmp_path / "checkpoints" / "committed").mkdir(parents=True)
    harness = TasksWithStubAgent(tmp_path)
    (result,) = asyncio.run(harness.run(SAVE))
    assert isinstance(result, CheckpointSaved)
    assert harness.steps() == [40]


@pytest.mark.parametrize("before_the_manifest", [True, False])
def test_a_commit_that_returns_after_its_timeout_counts_only_if_it_wrote_the_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before_the_manifest: bool
) -> None:
    """Its files stay until the write returns. Then either nothing is left, or the checkpoint exists and is reported."""
    monkeypatch.setattr(checkpoint_tasks, "STALL_S", 0.2)
    monkeypatch.setattr(checkpoint_tasks, "DISCARD_S", 0.1)
    released = threading.Event()

    def slow(*whole: Any, wanted: Callable[[], bool]) -> CheckpointRecord:
        if before_the_manifest:
            released.wait(20)
        record = commit_checkpoint(*whole, wanted=wanted)
        released.wait(20)
        return record

    monkeypatch.setattr(checkpoint_tasks, "commit_checkpoint", slow)

    async def run() -> None:
        harness = TasksWithStubAgent(tmp_path)
        (failed,) = await harness.run(SAVE)
        assert isinstance(failed, TaskFailed)
        assert "accepted no data" in failed.problem
        assert harness.tasks.storage_hangs
        released.set()
        await harness.tasks.committer.storage_calls.wait_for_hanging_calls()
        await asyncio.sleep(0.2)
        late = harness.tasks.results()
        assert [type(result) for result in late] == ([] if before_the_manifest else [CheckpointSaved])
        assert all(isinstance(result, CheckpointSaved) and result.late for result in late)
        assert harness.steps() == ([] if before_the_manifest else [40])

    asyncio.run(run())


def fails() -> None:
    raise OSError("no")


@pytest.mark.parametrize("task", [SAVE, VerifyCheckpoint("memory://nowhere")])
def test_whatever_happens_a_task_ends_with_a_result(tmp_path: Path, task: CheckpointTask) -> None:
    harness = TasksWithStubAgent(tmp_path)
    harness.answers = {WriteShare: fails}
    (result,) = asyncio.run(harness.run(task))
    assert result.task == task  # type: ignore[union-attr]
    assert not harness.tasks.running


def test_pruning_removes_frozen_files_that_nothing_needs(tmp_path: Path) -> None:
    async def run() -> None:
        harness = TasksWithStubAgent(tmp_path)
        await harness.run(SAVE)
        (frozen := tmp_path / "checkpoints" / "frozen").mkdir()
        (frozen / f"frozen-{'0' * 32}.safetensors").touch()
        assert await harness.run(PruneCheckpoints(())) == (CheckpointsPruned((), ()),)
        assert (harness.steps(), list(frozen.iterdir())) == ([40], [])

    asyncio.run(run())
