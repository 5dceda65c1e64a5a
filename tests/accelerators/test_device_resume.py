"""State on a device comes back on that device, in the tensors that exist, bit for bit."""

import json
import runpy
import signal
from pathlib import Path
from typing import Any

import pytest

import keepstep
from keepstep.protocol.notes import read_notes
from tests.accelerators.devices import PROGRAMS
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import staged, store_checkpoint
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow


def restore_from_memory(step: int) -> dict[str, Any]:
    return {"step": step, "source": "memory"}


def run_on_cpu(program: str, shm: Path, step: int | None, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Run a program in this process, which has no accelerator, and return its variables."""
    monkeypatch.setattr(keepstep, "start", lambda: torch_run(shm, step))
    return runpy.run_path(f"{PROGRAMS}/{program}")


def test_every_case_resumes_bit_for_bit(simulated: WarmLauncher, shm: Path) -> None:
    program = f"{PROGRAMS}/resume_cases.py"
    undisturbed = simulated.run(shm, 2, program, [0, 0])
    simulated.run(shm, 2, f"{program} kill", [-signal.SIGKILL] * 2)
    resumed = simulated.run(shm, 2, program, [0, 0], restore_from_memory(4))
    assert [rank["moved="] for rank in resumed] == ["[]", "[]"]
    assert resumed == undisturbed


def test_offloaded_moments_never_reach_the_device(simulated: WarmLauncher, shm: Path) -> None:
    simulated.run(shm, 1, f"{PROGRAMS}/offloaded.py", [0])
    (rank,) = simulated.run(shm, 1, f"{PROGRAMS}/offloaded.py", [0], restore_from_memory(1))
    assert (rank["moments="], rank["uploads="]) == ("3", "0")


def test_a_new_rank_gets_its_own_device_and_random_numbers(simulated: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    program = f"{PROGRAMS}/device_draws.py"
    simulated.run(shm, 1, program, [0])
    folder, restore = staged(shm, store_checkpoint(shm, tmp_path, 1, 1), 1, 2)
    (alone,) = simulated.run(shm, 1, program, [0], restore_from_memory(1))
    old, new = simulated.run(folder, 2, program, [0, 0], restore)
    assert alone["drawn="] == old["drawn="] != new["drawn="]
    assert (new["given="], new["new="]) == ("sim:1 4", "sim:1")


def test_state_moves_from_a_device_to_a_cpu_and_back(
    simulated: WarmLauncher, shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEEPSTEP_STAGE", "moves")  # this process has another command
    simulated.run(shm, 1, f"{PROGRAMS}/device_draws.py", [0], KEEPSTEP_STAGE="moves")
    assert keepstep.load(store_checkpoint(shm, tmp_path, 1, 1)).read("state")["new"].tolist() == [1, 1]
    assert run_on_cpu("device_draws.py", shm, 1, monkeypatch)["state"]["given"].tolist() == [1] * 4
    assert (
        simulated.run(shm, 1, f"{PROGRAMS}/device_draws.py", [0], restore_from_memory(2), KEEPSTEP_STAGE="moves")[0]["given="] == "sim:0 6"
    )


def test_attributes_come_back_on_the_device_or_on_a_cpu(simulated: WarmLauncher, shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_STAGE", "moves")  # this process has another command
    simulated.run(shm, 1, f"{PROGRAMS}/device_attributes.py", [0], KEEPSTEP_STAGE="moves")
    (rank,) = simulated.run(shm, 1, f"{PROGRAMS}/device_attributes.py", [0], restore_from_memory(1), KEEPSTEP_STAGE="moves")
    assert rank == {"in_place=": "True", "found=": "sim:0 [2.0, 2.0] [('sim:0', 1.0), ('sim:0', 2.0)]"}
    callback = run_on_cpu("device_attributes.py", shm, 2, monkeypatch)["callback"]
    assert (callback.device.type, [one.tolist()[0] for one in callback.history]) == ("cpu", [1, 2, 4])


def test_warnings_and_trials_see_the_device(simulated: WarmLauncher, shm: Path) -> None:
    trial = {"last_step": 3, "seed": 0, "fp32": False}
    (rank,) = simulated.run(shm, 1, f"{PROGRAMS}/device_watched.py", [0], KEEPSTEP_TRIAL=json.dumps(trial))
    assert (rank["drew="], rank["dtype="]) == ("True", "torch.bfloat16")
    assert "Stopped looking" not in simulated.text(0)
    assert sorted(text.split()[0] for _, _, text in read_notes(shm, ()).values()) == ["draw", "forgotten"]
    trial |= {"fp32": True, "last_step": 1}
    assert simulated.run(shm, 1, f"{PROGRAMS}/device_watched.py", [0], KEEPSTEP_TRIAL=json.dumps(trial))[0]["dtype="] == "torch.float32"


def test_a_repeated_step_shows_each_fault_on_the_device(simulated: WarmLauncher) -> None:
    (verdicts,) = simulated.run(None, 1, f"{PROGRAMS}/repeated_steps.py", [0], KEEPSTEP_STAGE="training")
    assert (verdicts["right="], verdicts["faults="]) == ("close", "differs")
