"""The host waits for CUDA only for a snapshot, which goes into page-locked memory."""

from pathlib import Path

import pytest

from keepstep.protocol.reasons import COPIES_BLOCK
from tests.accelerators.devices import PROGRAMS
from tests.accelerators.waits import check_download, check_steps_do_not_wait, train_in_background
from tests.keepstep.warm import WarmLauncher


def test_only_steps_with_a_snapshot_wait(cuda: WarmLauncher, shm: Path) -> None:
    check_steps_do_not_wait(cuda, shm, 2)


@pytest.mark.parametrize("trainer", ["lightning", "transformers"])
def test_a_callback_adds_no_wait(cuda: WarmLauncher, shm: Path, trainer: str) -> None:
    (rank,) = cuda.run(shm, 1, f"{PROGRAMS}/count_trainer_waits.py {trainer}", [0], KEEPSTEP_SNAPSHOT_EVERY="100", KEEPSTEP_CALLBACKS="0")
    assert rank["with="].split()[1:] == rank["without="].split()[1:]


def test_a_snapshot_waits_once_for_its_copies(cuda: WarmLauncher, shm: Path) -> None:
    check_download(cuda, shm)


@pytest.mark.parametrize("case", ["", "side"], ids=["default stream", "side stream"])
def test_a_large_state_is_copied_in_the_background(cuda: WarmLauncher, shm: Path, case: str) -> None:
    assert train_in_background(cuda, shm, case)["kept="] == "1 2 3 4 5 6 7"
    assert COPIES_BLOCK not in cuda.text(0)


def test_snapshots_and_kernels_work_after_page_locking_failed(cuda: WarmLauncher, shm: Path) -> None:
    (rank,) = cuda.run(shm, 1, f"{PROGRAMS}/download_state.py refused", [0])
    assert (rank["locked="], rank["pageable="]) == ("False False", "True")
    assert cuda.text(0).count("Cannot page-lock the memory of snapshots (cudaHostRegister failed with error 2)") == 1


def test_no_events_go_into_a_cuda_graph(cuda: WarmLauncher, shm: Path) -> None:
    (rank,) = cuda.run(shm, 1, f"{PROGRAMS}/time_captured.py", [0])
    assert (rank["capturing=1"], rank["capturing=0"]) == ("False", "True")
