"""A rank that lacks its GPUs never trains on the CPU, and only a failing driver counts against the node."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.run.errors import read_error
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.accelerators.devices import PROGRAMS
from tests.accelerators.gpu_jobs import GIVEN_TWO, build_driver, ends_of
from tests.keepstep.warm import WarmLauncher
from tests.workers.make import ended
from workers.contract.secrets import Secrets
from workers.policy.diagnosis.verdict import judge_failure

pytestmark = pytest.mark.slow

USE_GPUS = f"{PROGRAMS}/use_gpus.py"
DRIVER_NOT_READY = {"DRIVER_ERROR": "802"}


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return build_driver(tmp_path_factory.mktemp("driver"))


def verdict_on(launcher: WarmLauncher) -> tuple[str, str]:
    last_line = next(line for line in launcher.text(0).splitlines() if "GpusMissing: " in line)
    verdict = judge_failure([ended(0, 1, error=read_error(launcher.home / "error-0.json"))])
    return verdict.cause, last_line


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["keepstep", "torch"])
@pytest.mark.parametrize(
    ("variables", "cause", "words"),
    [
        (DRIVER_NOT_READY, "hardware", "fails with error 802: system not yet initialized. PyTorch sees 0 GPUs"),
        ({"DRIVER_ERROR": "100"}, "hardware", "no CUDA-capable device"),
        ({"DRIVER_GPUS": "1"}, "hardware", "only 1 of 2 GPUs"),
        (DRIVER_NOT_READY | {"CHOSEN": "5"}, "hardware", "error 802"),
        ({}, "exception", "Install a GPU build of PyTorch"),
        ({"DRIVER_ERROR": "804"}, "exception", "suits the node's driver"),
        ({"CHOSEN": "9"}, "exception", "Check CUDA_VISIBLE_DEVICES"),
        ({"LD_LIBRARY_PATH": ""}, "exception", "only pretends"),
    ],
)
def test_missing_gpus_count_as_hardware_only_if_the_driver_fails(
    warm: WarmLauncher, shm: Path, driver: dict[str, str], how: str, variables: dict[str, str], cause: str, words: str
) -> None:
    if not variables.get("LD_LIBRARY_PATH", True) and os.path.exists("/dev/nvidiactl"):
        pytest.skip("this machine has a driver")
    warm.run(shm, 1, f"{USE_GPUS} {how}", [1], **GIVEN_TWO | driver | variables)
    found, line = verdict_on(warm)
    assert (found, words in line) == (cause, True), line


def test_a_script_may_hide_all_gpus(warm: WarmLauncher, shm: Path, driver: dict[str, str]) -> None:
    assert warm.run(shm, 1, f"{USE_GPUS} keepstep", [0], **GIVEN_TWO | driver | DRIVER_NOT_READY, CHOSEN="")[0]["device="] == "cpu"


def test_in_place_a_build_for_cpus_trains_beside_working_gpus(warm: WarmLauncher, shm: Path, driver: dict[str, str]) -> None:
    assert warm.run(shm, 1, f"{USE_GPUS} keepstep", [0], **GIVEN_TWO | driver, KEEPSTEP_IN_PLACE="1")[0]["device="] == "cpu"


@pytest.mark.exhaustive
def test_tensorflow_does_not_fall_back(warm_tensorflow: WarmLauncher, shm: Path, driver: dict[str, str]) -> None:
    warm_tensorflow.run(shm, 1, f"{USE_GPUS} keepstep", [1], **GIVEN_TWO | driver | DRIVER_NOT_READY, KEEPSTEP_FRAMEWORK="tensorflow")
    assert verdict_on(warm_tensorflow)[0] == "hardware"


@pytest.mark.exhaustive
@pytest.mark.parametrize("trainer", ["lightning", "transformers"])
def test_trainers_do_not_fall_back(warm_trainers: WarmLauncher, shm: Path, driver: dict[str, str], trainer: str) -> None:
    warm_trainers.run(shm, 1, f"{USE_GPUS} {trainer}", [1], **GIVEN_TWO | driver | DRIVER_NOT_READY)
    assert verdict_on(warm_trainers)[0] == "hardware"


@pytest.mark.exhaustive
def test_jax_does_not_fall_back(tmp_path: Path, shm: Path, driver: dict[str, str]) -> None:
    with closing(WarmLauncher(tmp_path, framework="jax", JAX_PLATFORMS="", **GIVEN_TWO | driver | DRIVER_NOT_READY)) as launcher:
        launcher.run(shm, 1, f"{USE_GPUS} jax", [1])
        assert verdict_on(launcher)[0] == "hardware"
        launcher.run(shm, 1, f"{USE_GPUS} jax cpu", [0])


EACH_RANK_FAILS_DIFFERENTLY = """
import os, sys
ECC = "CUDA error: uncorrectable ECC error encountered"
rank = int(os.environ["KEEPSTEP_RANK"])
os.environ["DRIVER_GPUS"] = "1" if rank == 0 else "2"
if rank < 2:
    raise ValueError("You requested GPUs [0, 1], but your machine only has [0]")
if rank == 2:
    print(f"  what():  {ECC} {os.environ['TOKEN']}", *["frame #1: f"] * 2000, sep="\\n")
    os.abort()
try:
    raise RuntimeError(ECC if rank == 3 else "no GPU's error")
except RuntimeError:
    sys.exit(3)
"""


def test_an_agent_reports_what_ended_its_ranks(tmp_path: Path, driver: dict[str, str]) -> None:
    verdicts = [
        judge_failure([end])
        for end in ends_of(EACH_RANK_FAILS_DIFFERENTLY, tmp_path, 5, Secrets(values={"TOKEN": "hunter2hunter2"}), env=driver)
    ]
    assert [verdict.cause for verdict in verdicts] == ["hardware", "exception", "hardware", "hardware", "exit_code"]
    assert "only 1 of 2 GPUs" in verdicts[0].evidence
    assert verdicts[2].excerpt.endswith("ECC error encountered ***")


@pytest.mark.parametrize(
    ("framework", "gpus", "warns"), [("pytorch", 1, True), ("pytorch", 2, False), ("pytorch", 0, False), ("plain", 1, False)]
)
def test_more_ranks_than_gpus_get_a_warning(framework: str, gpus: int, warns: bool) -> None:
    job = JobSpec(name="a", framework=framework, command=["x"], resources={"processes_per_node": 2, "gpus_per_node": gpus})
    assert ("processes_per_node = 2 is more than gpus_per_node = 1" in job.caveat) == warns
