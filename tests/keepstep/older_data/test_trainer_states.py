"""A trainer's job that a release has left in the middle of an epoch ends like an undisturbed run."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from keepstep.protocol.status_page import StatusPage
from tests.keepstep.group import CLEAN_ENV, QUIET_ENV
from tests.keepstep.local_runs import newest_step, staged

RELEASES = Path(__file__).parents[2] / "releases"
# Each release has run ``train_with.py LIBRARY`` with KILL set, on one rank, as this job.
JOB = "job-aaaaaaaaaaaa"


def train(library: str, work: Path, **variables: str) -> Any:
    shutil.copy(RELEASES / "train_with.py", work)
    env = CLEAN_ENV | QUIET_ENV | {"KEEPSTEP_FRAMEWORK": "tensorflow" if library == "keras" else "pytorch"} | variables
    command = [sys.executable, "train_with.py", library]
    done = subprocess.run(command, cwd=work, env=env, capture_output=True, text=True, start_new_session=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads((work / "result.json").read_text())


@pytest.fixture(scope="module", params=["keras", "lightning", "transformers"])
def library(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def undisturbed(library: str, tmp_path_factory: pytest.TempPathFactory) -> Any:
    return train(library, tmp_path_factory.mktemp(library))


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", ["0.1", "0.2", "0.3", "0.4"])
def test_a_trainer_resumes(release: str, library: str, undisturbed: Any, shm: Path, tmp_path: Path) -> None:
    (checkpoint,) = RELEASES.glob(f"{release}/trainers/{library}/step-*")
    folder, restore = staged(shm, str(checkpoint), 6, 1)
    StatusPage.create(folder / "board-0", 0, 0)
    variables = {"KEEPSTEP_SHM": str(folder), "KEEPSTEP_RESTORE": json.dumps(restore), "KEEPSTEP_JOB_ID": JOB}
    result = train(library, tmp_path, KEEPSTEP_SNAPSHOT_EVERY="1", **variables)
    assert result == pytest.approx(undisturbed, abs=1e-4)  # the first steps ran on another CPU
    assert newest_step(folder) == 12, "it has started over"
