"""A rank that reports metrics, and the agent that records them."""

from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from keepstep.common.secrets import SecretMask
from keepstep.protocol.status_page import MAX_STEP
from keepstep.run.metric_buffer import MetricBuffer
from workers.metrics.history import SegmentStore
from workers.metrics.recorder import MetricRecorder
from workers.metrics.segment import SeriesArray


class Node:
    """Rank 0 and its agent."""

    def __init__(self, shm: Path, storage: str, attempt: int = 1) -> None:
        shm.mkdir()
        self.shm, self.storage, self.attempt, self.warnings = shm, storage, attempt, set[str]()
        self.restart_agent()
        self.restart_rank(1)

    def restart_agent(self) -> None:
        self.recorder = MetricRecorder(self.shm, self.storage, self.attempt, SecretMask(["hunter2hunter2"]).text)

    def restart_rank(self, generation: int) -> None:
        self.buffer = MetricBuffer(self.shm, generation, lambda key, _: self.warnings.add(key))

    def train(self, steps: Iterable[int], metrics: Callable[[int], dict[str, float]] = lambda step: {"loss": step}) -> None:
        for step in steps:
            self.buffer.append(step, 1e9 + step / 4, metrics(step))

    def read(self, first: int = 0, last: int = MAX_STEP, points: int = 10_000) -> dict[str, SeriesArray]:
        self.recorder.flush()
        return SegmentStore(self.storage).overview((), first, last, points)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path / "shm", str(tmp_path / "job"))
