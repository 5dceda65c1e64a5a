"""NCCL's process group: CPU tensors, timeouts, and hangs with no setting."""

import asyncio
from pathlib import Path

import pytest

from tests.accelerators.devices import PROGRAMS
from tests.accelerators.hanging import prove_hang
from tests.keepstep.warm import WarmLauncher
from tests.workers.local_agents import local_spec
from tests.workers.local_group import coordinated

WEEK_TIMEOUT = "7 days, 0:00:00"


def test_the_group_takes_cpu_tensors_and_is_still_called_nccl(cuda: WarmLauncher, shm: Path) -> None:
    ranks = cuda.run(shm, 2, f"{PROGRAMS}/show_group.py keepstep", [0, 0])
    assert [(rank["sum="], rank["backend="], rank["default="]) for rank in ranks] == [("3", "nccl", WEEK_TIMEOUT)] * 2
    assert "gloo group 1" in ranks[1]["entered="]  # else it could not be missed in the first barrier


@pytest.mark.parametrize(("creator", "timeout"), [("script", WEEK_TIMEOUT), ("impatient", "0:30:00")])
def test_nccl_keeps_only_timeouts_that_the_user_chose(cuda: WarmLauncher, shm: Path, creator: str, timeout: str) -> None:
    (rank,) = cuda.run(shm, 1, f"{PROGRAMS}/show_group.py {creator}", [0])
    assert (rank["default="], rank["early="], rank["late="], rank["chosen="]) == (timeout, WEEK_TIMEOUT, WEEK_TIMEOUT, "0:10:00")


@pytest.mark.parametrize(
    ("name", "value", "timing"), [("CUDA_DEVICE_MAX_CONNECTIONS", "1", "None"), ("TORCH_NCCL_ENABLE_TIMING", "0", "0")]
)
def test_timing_stays_off_where_it_costs_or_is_unwanted(cuda: WarmLauncher, shm: Path, name: str, value: str, timing: str) -> None:
    assert cuda.run(shm, 1, f"{PROGRAMS}/show_group.py script", [0], **{name: value})[0]["timing="] == timing


def test_a_new_interpreter_without_keepstep_shows_where_it_waits(tmp_path: Path, stand_in: dict[str, str]) -> None:
    pending = asyncio.run(prove_hang(tmp_path, stand_in, "python -O case.py"))
    assert (str(pending), pending.started) == ("all_reduce 2 of nccl group 0", True)


@pytest.mark.parametrize("trainer", ["plain", "lightning", "transformers"])
def test_the_coordinator_ends_a_collective_that_never_finishes(
    tmp_path: Path, stand_in: dict[str, str], monkeypatch: pytest.MonkeyPatch, trainer: str
) -> None:
    monkeypatch.setattr("workers.policy.diagnosis.hang_proof.OVERDUE_S", 1.0)
    job = {"framework": "pytorch", "strategy": "ddp", "command": ("python", "train.py", trainer), "gpus_per_node": 1}
    spec = local_spec(tmp_path, env=stand_in | {"CUDA_VISIBLE_DEVICES": "0"}, deadlock_s=1.0, **job)

    async def first_incident() -> str:
        async with coordinated(spec, monkeypatch, (PROGRAMS / "hang_in_training.py").read_text()) as group:
            return (await group.until(lambda: group.coordinator.group.history.incidents, within=100))[0].evidence

    assert "of nccl group 0 does not finish" in asyncio.run(first_incident())
    assert f"timeout= {WEEK_TIMEOUT}" in next(tmp_path.rglob("g0/rank-0.log")).read_text()
