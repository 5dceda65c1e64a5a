"""Once its trainer has finished, a script without KeepStep's calls behaves as it does alone."""

import signal
from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_the_final_state_outlasts_a_freed_trainer_and_sigterm(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, library: str) -> None:
    variables = {"CWD": str(tmp_path), "KEEPSTEP_CHECKPOINT_DIR": str(tmp_path), "KEEPSTEP_SNAPSHOT_EVERY": "100"}
    script, codes = f"after_training.py {library}", [-signal.SIGTERM]
    (first,) = warm_trainers.run(shm, 1, script, codes, None, **variables)
    assert StatusPage.open(NodeFiles(shm).status_page(0)).read().phase is RankPhase.DONE
    (resumed,) = warm_trainers.run(shm, 1, script, codes, {"step": 6, "source": "memory"}, **variables)
    assert (first["batches="], resumed["batches="]) == ("6", "0")
    assert (resumed["weights0="], resumed["weights1="]) == (first["weights0="], first["weights1="])


@pytest.mark.exhaustive
def test_sigterm_ends_a_script_after_a_fit_of_keras(warm_tensorflow: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    variables = {"CWD": str(tmp_path), "KEEPSTEP_CHECKPOINT_DIR": str(tmp_path)}
    warm_tensorflow.run(shm, 1, "fit_unchanged.py keras terminate", [-signal.SIGTERM], None, **variables)
    assert StatusPage.open(NodeFiles(shm).status_page(0)).read().phase is RankPhase.DONE
