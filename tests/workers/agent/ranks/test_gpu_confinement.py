"""A job's variables choose only among its own GPUs."""

from pathlib import Path

import pytest

from tests.orchestrator.make import spec as job_spec
from tests.workers.local_agents import led, local_spec
from tests.workers.make import spec
from workers.agent.ranks.rank_environment import launcher_environment
from workers.contract.secrets import Secrets

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"


@pytest.mark.parametrize(
    ("node", "name", "asked", "given"),
    [
        pytest.param({}, CUDA, "0,1,2,3", "", id="a job without GPUs"),
        pytest.param({}, HIP, "", "-1", id="AMD reads an empty list as all"),
        pytest.param({CUDA: "5,4"}, CUDA, "0,1,2,3", "4,5", id="more GPUs than the job has"),
        pytest.param({CUDA: "5,4"}, CUDA, "1", "5", id="a position among the job's GPUs"),
        pytest.param({CUDA: "1,2"}, CUDA, "2, 1", "2,1", id="its own by name"),
        pytest.param({CUDA: "5,4"}, CUDA, "GPU-other", "4,5", id="another's UUID"),
        pytest.param({CUDA: "5,4"}, CUDA, "-1", "", id="the job hides its GPUs"),
        pytest.param({CUDA: "5,4"}, HIP, "0", "4", id="the other vendor's variable"),
        pytest.param({CUDA: "5,4"}, "CUDA_DEVICE_ORDER", "FASTEST_FIRST", "PCI_BUS_ID", id="another device order"),
        pytest.param({HIP: "0,1"}, ROCR, "2,3", None, id="the layer below HIP"),
        pytest.param({"ONEAPI_DEVICE_SELECTOR": "level_zero:0,1"}, "ONEAPI_DEVICE_SELECTOR", "*:*", "level_zero:0,1", id="Intel"),
    ],
)
def test_env_cannot_widen_a_jobs_gpus(node: dict[str, str], name: str, asked: str, given: str | None) -> None:
    job = spec(env={name: asked}, gpus_per_node=2 if node else 0)
    assert launcher_environment(node, job, "job-x.1.0", None, "/tmp/x").get(name) == given


@pytest.mark.slow
async def test_secrets_cannot_widen_a_jobs_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CUDA, "5")
    seen = tmp_path / "seen"
    job = local_spec(tmp_path / "storage", gpus_per_node=1, command=("sh", "-c", f"echo ${CUDA} > {seen}"))
    async with led(job, secrets=Secrets({CUDA: "0,1,2,3"})) as one:
        await one.launch()
        await one.until(lambda: seen.exists() and seen.read_text(), checkpointing=False)
        assert seen.read_text() == "5\n"
        assert one.agents[0].parts.preparation.secrets == {CUDA: "5"}  # for builds


@pytest.mark.parametrize(("name", "value", "warns"), [(CUDA, "0,1", True), (CUDA, "0", False), (CUDA, "", False), (ROCR, "0", True)])
def test_a_spec_that_asks_for_other_gpus_gets_a_warning(name: str, value: str, warns: bool) -> None:
    assert (name in job_spec(env={name: value}, resources={"gpus_per_node": 1}).caveat) == warns
