"""Sharded state is restored bit for bit, on the same or a different number of ranks."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.protocol.notes import read_notes
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.local_runs import staged, store_checkpoint
from tests.keepstep.warm import WarmLauncher
from tests.workers.replication.ports import listening
from workers.checkpoint.catalog import stage_checkpoint
from workers.replication.resize_shares import PieceRelay

pytestmark = pytest.mark.slow


def samples(outputs: list[dict[str, str]], step: int) -> list[int]:
    return sorted(n for output in outputs for n in json.loads(output[f"step={step}"].split("samples=")[1]))


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["fsdp", "zero"])
def test_two_ranks_resume_as_two_one_and_three(warm: WarmLauncher, shm: Path, tmp_path: Path, way: str) -> None:
    command = f"train_sharded.py STEPS {way} elastic"
    straight = warm.run(None, 2, command.replace("STEPS", "5"), [0, 0])
    warm.run(shm, 2, command.replace("STEPS", "3"), [0, 0])
    state = straight[0]["step=3"].split()[0].removeprefix("state=")

    again = warm.run(shm, 2, command.replace("STEPS", "5"), [0, 0], {"step": 3, "source": "memory", "staged": None})
    assert [output["step=5"] for output in again] == [output["step=5"] for output in straight]

    url = store_checkpoint(shm, tmp_path, 3, 2)
    for ranks in (1, 3):
        folder, restore = staged(shm, url, 3, ranks)
        if ranks == 3:  # another node keeps one of the old ranks
            (shm / "other" / "staged").mkdir(parents=True)
            (folder / "staged" / "snap-1-0").rename(shm / "other" / "staged" / "snap-1-0")
        with listening(shm / "other") as other, listening(folder) as own, closing(PieceRelay(folder, [own.address, other.address], 2)):
            outputs = warm.run(folder, ranks, command.replace("STEPS", "5"), [0] * ranks, restore)
        assert outputs[0]["restored=3"] == f"found={state}"
        for step in (4, 5):
            assert samples(outputs, step) == samples(straight, step)
        drawn = [json.loads(output["draws="]) for output in outputs]
        assert drawn[:2] == [json.loads(output["draws="]) for output in again][:ranks]
        for other in drawn[2:]:  # equal where all ranks were equal, else of its own
            assert [other[name] == drawn[0][name] for name in ("numpy", "same")] == [True, True]
            assert not any(other[name] in (drawn[0][name], drawn[1][name]) for name in ("python", "torch", "draw"))
        notices = [line for rank in range(ranks) for line in warm.text(rank).splitlines() if line.startswith("keepstep:")]
        assert notices == [f"keepstep: Resuming step 3 of 2 ranks with {ranks} ranks." + RESEED_NOTICE[ranks]]


RESEED_NOTICE = {1: "", 3: " New random seeds for ranks from 2 on: draw, python, torch"}


@pytest.mark.exhaustive
def test_a_whole_model_is_cut_and_shards_become_whole(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    """One rank without sharding to two with it, and back."""
    (first,) = warm.run(shm, 1, "train_sharded.py 3 plain elastic", [0])
    folder, restore = staged(shm, store_checkpoint(shm, tmp_path / "whole", 3, 1), 3, 2)
    cut = warm.run(folder, 2, "train_sharded.py 4 fsdp elastic", [0, 0], restore)
    assert cut[0]["restored=3"] == "found=" + first["step=3"].split()[0].removeprefix("state=")
    folder, restore = staged(shm, store_checkpoint(folder, tmp_path / "cut", 4, 2), 4, 1)
    (last,) = warm.run(folder, 1, "train_sharded.py 4 plain elastic", [0], restore)
    assert last["restored=4"] == "found=" + cut[0]["step=4"].split()[0].removeprefix("state=")


@pytest.mark.exhaustive
def test_a_resize_is_refused_without_elastic_or_if_a_part_differs_between_ranks(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    warm.run(shm, 2, "train_sharded.py 3 zero", [0, 0])
    url = store_checkpoint(shm, tmp_path / "silent", 3, 2)
    words = "it was written by 2 ranks, but this job has 3; use 2 ranks, or call run.restore(..., elastic=True) in the script"
    assert str(stage_checkpoint(url, shm, "staged", [0, 1, 2], 3)) == words

    warm.run(shm, 2, "train_sharded.py 3 zero elastic drift", [0, 0])
    folder, restore = staged(shm, store_checkpoint(shm, tmp_path / "agreed", 3, 2), 3, 1)
    for words, message in (
        (
            "drift",
            "2 ranks saved the state of step 3, but this job now has 1. Run it with 2 ranks, or call run.restore(..., elastic=True)",
        ),
        ("elastic drift", "restore: cannot resume step 3 of 2 ranks with 1: state at notes/seen/0 differs between the ranks that saved it"),
    ):
        warm.run(folder, 1, f"train_sharded.py 3 zero {words}", [1], restore)
        assert message in warm.text(0)


def test_a_position_that_cannot_be_divided_again_refuses_a_resize(warm: WarmLauncher, shm: Path, tmp_path: Path) -> None:
    warm.run(shm, 2, "resized.py", [0, 0])
    assert not StatusPage.open(shm / "board-0").read().elastic  # so the job waits for a node
    ((_, reason, text),) = read_notes(shm, ()).values()
    assert reason is EventReason.MISCONFIGURED
    assert "reader is a StatefulDataLoader" in text
    assert "use 2 ranks" in str(stage_checkpoint(store_checkpoint(shm, tmp_path, 3, 2), shm, "staged", [0], 1))
