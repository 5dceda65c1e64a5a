"""A restart waits until the ended ranks have released their GPUs, but not for memory of others."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.system.accelerators import vendors
from keepstep.system.accelerators.vendors import AMD, NVIDIA, GpuVendor
from tests.workers.local_agents import LocalAgents, led, local_spec
from workers.agent import generations
from workers.agent.ranks import gpu_memory
from workers.agent.ranks.gpu_memory import gpus_of_job
from workers.contract.group_spec import InPlace
from workers.contract.messages import FailureClass

DEAD_PID = 2**22 + 1  # no process has this pid
BY_BUS = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
NO_STEP = "import time\ntime.sleep(600)\n"
STEPS = "import time, keepstep\nrun = keepstep.start()\nrun.restore()\nrun.step()\ntime.sleep(600)\n"


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("cc") is None:
        pytest.skip("needs a C compiler")
    folder = tmp_path_factory.mktemp("nvml")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", folder / "libnvidia-ml.so.1", Path(__file__).with_name("nvml_memory.c")], check=True)
    return folder


@pytest.fixture
def gpu(library: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of GPU 1, which the job gets. A program that the driver does not name uses 3 GB of it."""
    monkeypatch.setattr(vendors, "VENDORS", (replace(NVIDIA, driver_files=(str(library),)),))
    monkeypatch.setattr(gpu_memory, "ANSWER_S", 60)
    for name, value in {"LD_LIBRARY_PATH": library, "GPU_FILES": tmp_path, "CUDA_VISIBLE_DEVICES": 1}.items():
        monkeypatch.setenv(name, str(value))
    (tmp_path / "1").write_text("3")
    return tmp_path / "1"


def set_used_memory(gpu: Path, used_gb: int, pid: int = 0, its_gb: int = 0) -> None:
    gpu.with_name("new").write_text(f"{used_gb} {pid} {its_gb}")
    gpu.with_name("new").replace(gpu)


def after_first_launch(gpu: Path, script: str, then: Callable[[LocalAgents], Awaitable[None]]) -> None:
    async def run() -> None:
        async with led(local_spec(gpu.parent / "job", gpus_per_node=1), script) as group:
            await group.launch()
            await then(group)

    asyncio.run(run())


def list_warnings(group: LocalAgents) -> list[str]:
    return [text for _, _, text in group.agents[0].status().notes if "GPU" in text]


@pytest.mark.slow
def test_a_restart_waits_for_the_memory_of_ended_ranks_only(gpu: Path) -> None:
    async def restart(group: LocalAgents) -> None:
        (agent,) = group.agents
        assert agent.status().ranks[0].node_gpus == ("1",)
        set_used_memory(gpu, 73, DEAD_PID, 70)
        launch = asyncio.create_task(group.launch())
        assert not (await asyncio.wait([launch], timeout=1))[0]
        assert agent.status().generation == 0
        set_used_memory(gpu.with_name("0"), 80)  # another job's GPU
        set_used_memory(gpu, 23, os.getpid(), 20)  # a program that still runs
        await launch
        assert (agent.status().generation, list_warnings(group)) == (1, [])

    after_first_launch(gpu, NO_STEP, restart)


@pytest.mark.slow
def test_the_node_is_blamed_if_the_job_cannot_train_beside_leaked_memory(gpu: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_memory, "RELEASE_S", 0)

    async def restart(group: LocalAgents) -> None:
        (agent,) = group.agents
        set_used_memory(gpu, 73, DEAD_PID, 70)
        await group.launch()
        (note,) = list_warnings(group)
        assert f"GPU 1 still holds 70.0 GB (process {DEAD_PID})" in note
        await group.launch()
        status = agent.status()
        assert (status.generation, status.ready, status.problem_kind) == (1, False, FailureClass.INFRASTRUCTURE)
        assert "GPU 1 still holds 70.0 GB" in str(status.problem)

    after_first_launch(gpu, NO_STEP, restart)


@pytest.mark.exhaustive
def test_in_place_the_memory_of_other_programs_is_no_fault(gpu: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_memory, "SHARED_RELEASE_S", 0)

    async def restart(group: LocalAgents) -> None:
        (agent,) = group.agents
        agent.context.spec = replace(agent.context.spec, in_place=InPlace())
        set_used_memory(gpu, 73, DEAD_PID, 70)
        await group.launch()
        await group.launch()
        assert (agent.status().generation, list_warnings(group)) == (2, [])

    after_first_launch(gpu, NO_STEP, restart)


@pytest.mark.slow
def test_a_job_that_trains_beside_leaked_memory_waits_only_once(gpu: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_memory, "RELEASE_S", 0)

    async def restart(group: LocalAgents) -> None:
        (agent,) = group.agents
        set_used_memory(gpu, 13)
        await group.launch()
        await group.until(lambda: group.steps() > 0, checkpointing=False)
        await group.launch()
        assert (agent.status().generation, len(list_warnings(group))) == (2, 1)

    after_first_launch(gpu, STEPS, restart)


@pytest.mark.slow
def test_a_long_run_without_steps_proves_that_the_job_fits_beside_leaked_memory(gpu: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_memory, "RELEASE_S", 0)
    monkeypatch.setattr(gpu_memory, "TRAINED_AFTER_S", 0)

    async def restart(group: LocalAgents) -> None:
        set_used_memory(gpu, 13)
        await group.launch()
        await group.launch()
        assert group.agents[0].status().generation == 2

    after_first_launch(gpu, NO_STEP, restart)


@pytest.mark.slow
def test_a_driver_that_hangs_does_not_keep_ranks_from_starting(gpu: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_memory, "ANSWER_S", 0.5)
    monkeypatch.setattr(generations, "LAUNCH_WAIT_S", 60)
    gpu.unlink()
    os.mkfifo(gpu)

    async def check_launched(group: LocalAgents) -> None:
        assert group.agents[0].status().generation == 0

    after_first_launch(gpu, NO_STEP, check_launched)


@pytest.mark.parametrize(
    ("vendor", "env", "found"),
    [
        pytest.param(NVIDIA, BY_BUS | {"CUDA_VISIBLE_DEVICES": "0, 2"}, "02", id="numbers"),
        pytest.param(NVIDIA, {"CUDA_VISIBLE_DEVICES": "GPU-b1,GPU-c"}, "12", id="a UUID and the start of one"),
        pytest.param(NVIDIA, {"CUDA_VISIBLE_DEVICES": "0", "CUDA_DEVICE_ORDER": "FASTEST_FIRST"}, "", id="numbers in another order"),
        pytest.param(NVIDIA, BY_BUS | {"CUDA_VISIBLE_DEVICES": "MIG-a1"}, "", id="a slice"),
        pytest.param(NVIDIA, BY_BUS, "", id="no list"),
        pytest.param(AMD, {"HIP_VISIBLE_DEVICES": "1"}, "1", id="AMD"),
    ],
)
def test_only_gpus_that_the_variables_name_unambiguously_belong_to_the_job(vendor: GpuVendor, env: dict[str, str], found: str) -> None:
    reading = {str(index): {"uuid": f"GPU-{name}1"} for index, name in enumerate("abc")}
    assert "".join(gpus_of_job(reading, vendor, env)) == found
