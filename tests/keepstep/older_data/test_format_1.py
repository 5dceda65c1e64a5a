"""Checkpoints of format 1 are verified, loaded, restored and resized like newer ones."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import keepstep
from keepstep.state.tree import StateError
from orchestrator.storage.checkpoints import stream_archive
from tests.keepstep.local_runs import staged
from tests.keepstep.warm import WarmLauncher
from workers.checkpoint.damage import corrupt_byte

# Release 0.1 wrote it from `train_sharded.py 3 fsdp elastic` on three ranks, which printed this hash of its state.
SHARDED = Path(__file__).parents[2] / "releases/0.1/sharded/step-000000000003.a1.g0"
STATE_HASH = "94025b9b7bd487f33e22435a4faeb338d242ed5efb8efdfefc595ca2255cc557"


def test_a_download_exports_whole_tensors(tmp_path: Path) -> None:
    _, chunks = stream_archive(str(SHARDED))
    (tar := tmp_path / "old.tar").write_bytes(b"".join(chunks))
    shards = [load_file(SHARDED / f"rank-{rank}.safetensors")["own/parts/model/0.weight/pieces/0/1"] for rank in range(3)]
    np.testing.assert_equal(load_file(keepstep.load(tar).export(tmp_path))["0.weight"], np.concatenate(shards))


def test_a_damaged_file_is_not_loaded(tmp_path: Path) -> None:
    damaged = str(shutil.copytree(SHARDED, tmp_path / SHARDED.name))
    corrupt_byte(damaged)
    with pytest.raises(StateError, match="does not match its checksum"):
        keepstep.load(damaged).read()


@pytest.mark.exhaustive
@pytest.mark.parametrize("ranks", [3, 2])
def test_any_number_of_ranks_gets_the_state(warm: WarmLauncher, shm: Path, ranks: int) -> None:
    folder, restore = staged(shm, str(SHARDED), 3, ranks)
    outputs = warm.run(folder, ranks, "train_sharded.py 3 fsdp elastic", [0] * ranks, restore)
    assert outputs[0]["restored=3"] == f"found={STATE_HASH}"
