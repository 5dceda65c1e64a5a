"""A job that a release has suspended continues in this version."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

import keepstep
from tests.cluster.conftest import Job, running_server
from tests.releases.record import KEY, RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def final_weights(job: Job, scratch: Path) -> dict[str, Any]:
    (checkpoint,) = job.home.glob("checkpoints/step-000000000400.*")
    return load_file(keepstep.load(checkpoint).export(scratch / job.id))


@pytest.mark.parametrize(
    "release", [RELEASES[0], *(pytest.param(later, marks=pytest.mark.exhaustive) for later in RELEASES[1:])], ids=lambda folder: folder.name
)
def test_a_suspended_job_of_a_release_ends_with_the_weights_of_its_twin(release: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    state.mkdir(mode=0o700)
    shutil.copytree(release / "storage", state / "storage")
    shutil.copy(release / "backup.db", state / "keepstep.db")
    with running_server(state, nodes=1, KEEPSTEP_SECRETS_KEY=KEY) as server:
        job, twin = (Job(server, server.get(f"/jobs/{name}")["id"]) for name in ("suspended", "finished"))
        (job.home / "work" / "hurry").touch()
        server.post(f"/jobs/{job.id}/resume").raise_for_status()
        assert job.wait(180)["state"] == "SUCCEEDED"
        assert job.log(0).count("from step 0") == 1
        weights = final_weights(job, tmp_path)
        expected = final_weights(twin, tmp_path)
    # The twin ran on another CPU, which may round differently. Batch norm cancels the first bias, so rounding alone moves these two.
    for name in expected.keys() - {"0.bias", "1.running_mean"}:
        assert weights[name] == pytest.approx(expected[name], abs=1e-4), name
