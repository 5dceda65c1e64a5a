"""A trainer on fewer ranks makes the steps of the full job, or says why it cannot."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from keepstep.protocol.status_page import StatusPage
from tests.keepstep.local_runs import note_texts, staged, store_checkpoint
from tests.keepstep.shrinking import assert_same_training
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow
exhaustive = pytest.mark.exhaustive


@dataclass
class ShrinkingJob:
    launcher: WarmLauncher
    shm: Path
    work: Path
    node_counts: list[int] = field(default_factory=lambda: [2, 1])  # each node has one rank
    restore: dict[str, Any] | None = None

    def run(self, args: str, ranks: int, code: int = 0) -> None:
        variables = {"KEEPSTEP_FULL_WORLD_SIZE": str(self.node_counts[0]), "KEEPSTEP_NODE_COUNTS": str(self.node_counts)}
        self._start(self.shm, self.work, args, ranks, code, **variables)

    def run_without_keepstep(self, args: str) -> Path:
        (folder := self.work / "undisturbed").mkdir()
        self._start(None, folder, args, self.node_counts[0], 0)
        return folder

    def resize(self, args: str, step: int, ranks: int, new_ranks: int) -> None:
        """Train up to ``step``, and prepare a restart from there."""
        self.run(f"{args} kill:{step}", ranks, -9)
        url = store_checkpoint(self.shm, self.work, step, ranks)
        self.shm, self.restore = staged(self.shm, url, step, new_ranks)

    def is_elastic(self) -> bool:
        return StatusPage.open(self.shm / "board-0").read().elastic

    def _start(self, shm: Path | None, folder: Path, args: str, ranks: int, code: int, **variables: str) -> None:
        variables |= {"CWD": str(folder), "FULL_SIZE": str(self.node_counts[0]), "TORCHELASTIC_RUN_ID": "test"}
        self.launcher.run(shm, ranks, f"train_shrinking.py {args}", [code] * ranks, self.restore, **variables)


@pytest.fixture
def job(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path) -> ShrinkingJob:
    return ShrinkingJob(warm_trainers, shm, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("args", "shrinks_at", "grows_at"),
    [
        # An epoch has five steps. Its last window is short, and the ranks fill up its last batch.
        ("transformers ddp samples:49 logs_loss", 2, 8),
        ("lightning ddp samples:49", 2, 8),
        ("transformers fsdp samples:49", 5, 9),
        ("lightning fsdp samples:49", 5, 9),
        ("transformers ddp samples:49 own_loss workers:1 accumulation:1", 6, 18),
        ("transformers ddp samples:47 local_average drop_last tokens", 3, 9),
        ("lightning ddp samples:49 limit:7 workers:1 accumulation:1", 6, 14),
        ("lightning ddp samples:47 drop_last", 3, 9),
    ],
)
def test_two_ranks_then_one_then_two_train_the_same(job: ShrinkingJob, args: str, shrinks_at: int, grows_at: int) -> None:
    undisturbed = job.run_without_keepstep(args)
    job.resize(args, shrinks_at, 2, 1)
    assert "can train on 2 or 1 nodes" in job.launcher.text(0)
    job.resize(args, grows_at, 1, 2)
    job.run(args, 2)
    assert_same_training(job.work, undisturbed)
    assert note_texts(job.shm, "StateNotSaved") == ""


@exhaustive
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_job_of_four_ranks_starts_with_two_and_shrinks_to_one(job: ShrinkingJob, library: str) -> None:
    job.node_counts = [4, 2, 1]
    args = f"{library} ddp samples:53 epochs:2"
    undisturbed = job.run_without_keepstep(args)
    job.resize(args, 4, 2, 1)
    job.run(args, 1)
    assert_same_training(job.work, undisturbed)


@pytest.mark.parametrize(
    ("args", "node_counts", "remedy"),
    [
        ("transformers ddp stream", [2, 1], "a dataset with a length"),
        pytest.param("transformers ddp no_snapshots", [2, 1], "without ignore_data_skip", marks=exhaustive),
        pytest.param("transformers ddp", [2], "Lower resources.min_nodes", marks=exhaustive),
        pytest.param("transformers ddp", [3, 2, 1], "Set `framework: transformers`", marks=exhaustive),
        pytest.param("lightning ddp sampler", [2, 1], "no sampler of your own", marks=exhaustive),
        pytest.param("lightning ddp manual accumulation:1", [2, 1], "automatic optimization", marks=exhaustive),
        pytest.param("transformers fsdp sync_batch_norm", [2, 1], "ordinary batch norm", marks=exhaustive),
    ],
)
def test_a_training_that_would_differ_keeps_its_size(job: ShrinkingJob, args: str, node_counts: list[int], remedy: str) -> None:
    job.node_counts = node_counts
    job.run(f"{args} samples:24 epochs:1", node_counts[0])
    assert not job.is_elastic()
    assert note_texts(job.shm, "Misconfigured").count(remedy) == 1


@exhaustive
@pytest.mark.parametrize("args", ["transformers ddp stream", "transformers ddp no_snapshots", "lightning ddp sampler"])
def test_a_training_that_cannot_shrink_refuses_to_start_on_fewer_ranks(job: ShrinkingJob, args: str) -> None:
    job.run(f"{args} samples:24", 1, code=1)
    assert "needs all of the job's nodes" in job.launcher.text(0)
    assert not (job.work / "batches").exists()


@exhaustive
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_script_that_divides_its_batch_by_the_ranks_is_stopped(job: ShrinkingJob, library: str) -> None:
    args = f"{library} ddp samples:49 scales_itself"
    job.resize(args, 2, 2, 1)
    job.run(args, 1, code=1)
    assert "let no setting depend on the number of ranks" in job.launcher.text(0)
