"""After a restart, no trial of a search gets the state of another one."""

import json
from pathlib import Path
from typing import Any

import pytest

from keepstep.protocol.node_files import NodeFiles
from tests.keepstep.local_runs import note_texts

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def search(request: pytest.FixtureRequest, shm: Path, tmp_path: Path) -> Any:
    def run(library: str, trials: str, step: int = 0, **env: str) -> tuple[list[int], list[float]]:
        """Return the trained batches and the weights of each trial."""
        warm = request.getfixturevalue("warm_tensorflow" if library == "keras" else "warm_trainers")
        usual = {"CWD": str(tmp_path), "KEEPSTEP_CHECKPOINT_DIR": str(tmp_path), "KEEPSTEP_JOB_ID": "job", "TRIALS": trials}
        restore = {"step": step, "source": "memory"} if step else None
        (output,) = warm.run(shm, 1, f"search_unchanged.py {library}", [0], restore, **usual | env)
        return json.loads(output["batches="]), json.loads(output["weights="])

    return run


@pytest.mark.parametrize("library", ["lightning", "transformers", "keras"])
def test_only_a_trial_with_the_same_values_gets_a_saved_state(search: Any, library: str) -> None:
    _, before = search(library, "0.1x1 0.2x1")
    batches, after = search(library, "0.3x1 0.1x2 0.2x1", step=4)
    assert (batches, after[2]) == ([2, 2, 0], before[1])


def test_a_retry_of_one_training_may_change_its_values(search: Any, shm: Path) -> None:
    _, weights = search("lightning", "0.1x1")
    assert search("lightning", "0.2x1", step=2, KEEPSTEP_JOB_ID="retry") == ([0], weights)
    assert not note_texts(shm, "StateChanged")


@pytest.mark.parametrize("library", ["lightning", "transformers", "keras"])
def test_a_long_search_goes_on_without_snapshots(search: Any, shm: Path, library: str) -> None:
    batches, _ = search(library, " ".join(f"0.{rate}1x1" for rate in range(11)))
    assert batches == [2] * 11
    assert "only the first 10 trainings" in NodeFiles(shm).protection(0).read_text()
