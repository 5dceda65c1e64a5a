"""The host waits for the simulated device only for a snapshot, and still no metric is lost or read early."""

from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage
from keepstep.snapshot.slots import list_snapshots
from tests.accelerators.devices import PROGRAMS
from tests.accelerators.waits import check_download, check_steps_do_not_wait, train_in_background
from tests.keepstep.local_runs import metric_history
from tests.keepstep.restored import read_snapshot
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow

KILLED = -9


def run_late_metrics(simulated: WarmLauncher, shm: Path, case: str, code: int, every: int = 100) -> dict[str, str]:
    return simulated.run(shm, 1, f"{PROGRAMS}/late_metrics.py {case}", [code], KEEPSTEP_SNAPSHOT_EVERY=str(every))[0]


@pytest.mark.exhaustive
def test_only_steps_with_a_snapshot_wait(simulated: WarmLauncher, shm: Path) -> None:
    check_steps_do_not_wait(simulated, shm, 3)  # with three ranks, KeepStep also records the order of buckets


def test_a_snapshot_sees_side_streams_and_waits_once_for_its_copies(simulated: WarmLauncher, shm: Path) -> None:
    check_download(simulated, shm)


def test_frozen_tensors_are_downloaded_only_if_they_or_their_slot_changed(simulated: WarmLauncher, shm: Path) -> None:
    (rank,) = simulated.run(shm, 1, f"{PROGRAMS}/frozen_state.py", [0])
    assert rank["downloads="] == "8 8 8 8 0 1 1 1 2 1"
    assert rank["waits="] == "1"  # for the fingerprints of all tensors


def test_a_copy_in_the_background_skips_frozen_tensors_and_gets_over_a_damaged_one(simulated: WarmLauncher, shm: Path) -> None:
    (rank,) = simulated.run(shm, 1, f"{PROGRAMS}/frozen_in_background.py", [0], KEEPSTEP_BACKGROUND_MB="0")
    assert (rank["downloads="], rank["in_background="]) == ("1 1 1 1 0 0 1 0 0 0", "True")


@pytest.mark.parametrize(("case", "pieces"), [("", "1"), ("hurried", "16")], ids=["no update waits", "an update waits"])
def test_a_download_leaves_gaps_until_the_update_waits_for_it(simulated: WarmLauncher, shm: Path, case: str, pieces: str) -> None:
    (rank,) = simulated.run(shm, 1, f"{PROGRAMS}/download_in_pieces.py {case}", [0], KEEPSTEP_BACKGROUND_MB="0")
    assert rank["pieces="] == pieces


@pytest.mark.parametrize("case", ["", "side"], ids=["default stream", "side stream"])
def test_only_the_updates_stream_waits_for_a_copy_in_the_background(simulated: WarmLauncher, shm: Path, case: str) -> None:
    rank = train_in_background(simulated, shm, case)
    assert rank["kept="] == "1 2 3 4 5 6 7"
    assert rank["waits="] == "0 0 0 0 0 0 0"


def test_a_write_from_another_stream_costs_that_snapshot(simulated: WarmLauncher, shm: Path) -> None:
    assert train_in_background(simulated, shm, "overtakes")["kept="] == "1 2 3 5 6 7"
    assert "changed model/trained after run.step of step 4" in simulated.text(0)


@pytest.mark.exhaustive
def test_an_update_that_does_not_wait_races_with_the_background_copy(simulated: WarmLauncher, shm: Path) -> None:
    train_in_background(simulated, shm, "unguarded", code=1)
    assert "StreamRace" in simulated.text(0)


def test_a_copy_in_the_background_waits_for_state_on_its_way_to_the_host(simulated: WarmLauncher, shm: Path) -> None:
    assert train_in_background(simulated, shm, "offloads")["kept="] == "1 2 3 4 5 6 7"


def test_frozen_weights_are_compared_in_the_background(simulated: WarmLauncher, shm: Path) -> None:
    assert train_in_background(simulated, shm, "frozen")["kept="] == "1 2 3 4 5 6 7"


def test_a_copy_in_the_background_knows_from_late_metrics_that_training_has_diverged(simulated: WarmLauncher, shm: Path) -> None:
    assert train_in_background(simulated, shm, "diverges")["kept="] == "1 2 3 4 5 6 7"


def test_a_failed_script_gives_up_a_copy_on_a_stuck_device(simulated: WarmLauncher, shm: Path) -> None:
    train_in_background(simulated, shm, "fails", code=1)
    assert max(one.step for one in list_snapshots(shm, [0], verify=False)) == 3


def test_all_kinds_of_metrics_keep_their_step_and_time(simulated: WarmLauncher, shm: Path) -> None:
    between = float(run_late_metrics(simulated, shm, "kinds", 0)["between="])
    second = {"graph": 9, "half": 0.25, "whole": 2**40 + 1, "flag": 1, "partial": 7, "host": 5, "rate": 0.5}
    expected = [*((2, name, value, True) for name, value in second.items()), (3, "rate", 0.25, False), (4, "side", 8, False)]
    assert [(*row, at <= between) for *row, at in metric_history(shm, simulated.generation)] == expected


def test_the_logs_of_a_trainer_arrive_without_a_wait(simulated: WarmLauncher, shm: Path) -> None:
    run_late_metrics(simulated, shm, "logs", 0)
    assert [name for _, name, _, _ in metric_history(shm, simulated.generation)] == ["loss", *(f"class_{i}" for i in range(400))]


@pytest.mark.exhaustive
def test_bad_metrics_raise_at_the_call(simulated: WarmLauncher, shm: Path) -> None:
    run_late_metrics(simulated, shm, "errors", 0)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("case", "code", "every"),
    [
        ("catches_up", KILLED, 100),
        ("exits", 0, 100),
        ("fails", 1, 100),
        ("evaluates", KILLED, 100),
        ("ends_stage", KILLED, 100),
        ("pauses", KILLED, 100),
        ("is_killed", KILLED, 5),
    ],
)
def test_the_metric_history_has_no_gap_however_the_script_ends(
    simulated: WarmLauncher, shm: Path, case: str, code: int, every: int
) -> None:
    run_late_metrics(simulated, shm, case, code, every)
    found = [(step, value) for step, _, value, _ in metric_history(shm, simulated.generation)]
    assert found == [(step, step) for step in range(1, 6)]


def test_a_failed_script_does_not_wait_for_a_stuck_device(simulated: WarmLauncher, shm: Path) -> None:
    run_late_metrics(simulated, shm, "fails_on_a_stuck_device", 1)
    assert StatusPage.open(NodeFiles(shm).status_page(0)).read().metrics == {}


def test_a_snapshot_knows_that_its_last_steps_were_not_finite(simulated: WarmLauncher, shm: Path) -> None:
    run_late_metrics(simulated, shm, "diverges", KILLED, every=5)
    assert read_snapshot(shm, 0, [0], 5).own["nonfinite_since"] == 3
    assert StatusPage.open(NodeFiles(shm).status_page(0)).read().nonfinite_since == 3
