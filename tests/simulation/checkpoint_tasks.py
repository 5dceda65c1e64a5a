"""Simulated storage, and the tasks of a group's checkpoints: each takes a moment, may fail, and may end after its coordinator has."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from keepstep.snapshot.formats.checkpoint_format import age_key, folder_name
from tests.simulation.agents import SimAgent
from tests.simulation.clock import Dice
from tests.simulation.step_logs import StepLogs
from workers.contract.agent_messages import CatalogEntry, RestoreTestResult
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import CheckpointRecord
from workers.contract.protection import Rollback
from workers.policy.model.checkpoint_actions import (
    CheckpointSaved,
    CheckpointsPruned,
    CheckpointTask,
    CheckpointVerified,
    DifferenceNamed,
    NameDifference,
    PruneCheckpoints,
    RestoreTried,
    SaveCheckpoint,
    TaskFailed,
    TaskResult,
    TryRestore,
    VerifyCheckpoint,
)

TAKES_S = 2.0  # at most
AWAY = "storage is away"


@dataclass
class Storage:
    """The storage of all jobs: checkpoints by job id and URL, in commit order."""

    commits: dict[str, dict[str, CheckpointRecord]] = field(default_factory=dict)
    full: set[str] = field(default_factory=set)  # jobs that cannot write
    away_until: float = 0.0  # no node can use it
    logs: StepLogs = field(default_factory=StepLogs)
    nan_steps: dict[str, int] = field(default_factory=dict)  # by job: its newest states are NaN from this step on
    rises: dict[tuple[str, int, int], int] = field(default_factory=dict)  # the last good step, by job, attempt and generation

    def found(self, job_id: str) -> tuple[CatalogEntry, ...]:
        """Newest first."""
        records = sorted(self.commits.get(job_id, {}).values(), key=lambda c: age_key(c.step, c.attempt, c.generation), reverse=True)
        return tuple(CatalogEntry(c.url, c.step, ruined=c.ruined, attempt=c.attempt, generation=c.generation) for c in records)

    def list_good(self, job_id: str, rollbacks: Sequence[Rollback]) -> list[CatalogEntry]:
        """Newest first, without NaN and without the steps of a real rise that was rolled back."""
        good = [c for c in self.found(job_id) if not c.ruined]
        for each in rollbacks:
            if each.cause == "loss_rise":
                good_step = self.rises[job_id, each.attempt, each.generation]
                good = [c for c in good if c.step <= good_step or (c.attempt, c.generation) > (each.attempt, each.generation)]
        return good

    def newest(self, job_id: str, rollbacks: Sequence[Rollback], before: tuple[int, int]) -> int:
        """Highest good step that was committed by generations before this (attempt, generation)."""
        return max((c.step for c in self.list_good(job_id, rollbacks) if (c.attempt, c.generation) < before), default=0)

    def newest_generation(self, job_id: str, attempt: int) -> int:
        """As ``generation_in_storage``, but only from checkpoints."""
        return max((c.generation for c in self.found(job_id) if c.attempt == attempt), default=-1)

    def list_records(self, url: str, *, expected: bool) -> dict[str, CheckpointRecord]:
        """As the Checkpoints port."""
        return self.commits.get(url.rpartition("/")[2], {})


class SimTasks:
    """As ``workers.coordinator.checkpoint_tasks``; ``committing``: the generation that may commit."""

    def __init__(self, spec: GroupSpec, dice: Dice, storage: Storage) -> None:
        self.spec, self.dice, self.storage = spec, dice, storage
        self.committing: int | None = None
        self.running: dict[CheckpointTask, float] = {}  # when each ends
        self._results: list[TaskResult] = []

    def results(self) -> tuple[TaskResult, ...]:
        new, self._results = tuple(self._results), []
        return new

    def start(self, task: CheckpointTask, now: float) -> None:
        self.running.setdefault(task, now + self.dice.between(0, TAKES_S))

    def advance(self, agents: list[SimAgent], now: float) -> None:
        for task in [task for task, at in self.running.items() if at <= now]:
            del self.running[task]
            self._results.append(self._end(task, agents, now))

    def lose(self, agents: list[SimAgent], now: float) -> None:
        """Simulate the coordinator's death: the results of its running tasks are lost."""
        if self.dice.fault(0.5):
            self.advance(agents, now + TAKES_S)
        self.running, self._results = {}, []

    def _end(self, task: CheckpointTask, agents: list[SimAgent], now: float) -> TaskResult:
        if isinstance(task, NameDifference):
            return DifferenceNamed(" in model/weight")
        absent = task.absent if isinstance(task, SaveCheckpoint) else ()
        away = not all(agent.answers or agent.index in absent for agent in agents)
        if away and not isinstance(task, VerifyCheckpoint | PruneCheckpoints):
            return TaskFailed(task, "an agent is away", agent_died=True)
        match task:
            case SaveCheckpoint(generation):
                if generation != self.committing:
                    return TaskFailed(task, "its generation has ended", unwanted=True)
                if now < self.storage.away_until:
                    return TaskFailed(task, AWAY, storage_away=True)
                is_full = self.dice.fault(0.1) or self.spec.job_id in self.storage.full
                return TaskFailed(task, "storage is full", is_full=True) if is_full else CheckpointSaved(self._commit(task, now))
            case TryRestore():
                return RestoreTried(task, tuple(RestoreTestResult(0.1, compared=True) for _ in agents))
            case VerifyCheckpoint():
                return CheckpointVerified(task, None, 0.1, self.storage.found(self.spec.job_id))
            case PruneCheckpoints(urls):
                for url in urls:
                    self.storage.commits[self.spec.job_id].pop(url, None)
                return CheckpointsPruned(urls, ())

    def _commit(self, task: SaveCheckpoint, now: float) -> CheckpointRecord:
        """Commit a checkpoint. It already exists if a coordinator died before it could report the commit."""
        generation, step = task.generation, task.step
        url = f"{self.spec.storage_url}/{step}.{self.spec.attempt}.{generation}"
        record = CheckpointRecord(self.spec.job_id, self.spec.attempt, generation, step, url, 1, 1, self.spec.world_size, now, 0.1)
        record = replace(record, ruined=step >= self.storage.nan_steps.get(self.spec.job_id, step + 1))
        if task.is_base:  # no list shows it
            return replace(record, url=f"{self.spec.storage_url}/{folder_name(step, self.spec.attempt, generation, is_base=True)}")
        return self.storage.commits.setdefault(self.spec.job_id, {}).setdefault(url, record)
