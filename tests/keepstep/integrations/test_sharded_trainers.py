"""Sharding under Lightning, and a plain loop with accelerate. ``tests/stacks`` has the cases that need more libraries or a device."""

from pathlib import Path

import pytest

from tests.keepstep.frameworks.sharded_runs import ShardedRuns
from tests.keepstep.warm import WarmLauncher


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("options", "kills"),
    [("lightning fsdp1", {4: 4}), ("lightning fsdp2", {6: 6}), ("accelerate ddp scaler", {7: 6})],
)
def test_exact_resume_and_export(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, options: str, kills: dict[int, int]) -> None:
    ShardedRuns(warm_trainers, shm, tmp_path, "train_sharded_trainers.py").assert_exact(options, kills)
