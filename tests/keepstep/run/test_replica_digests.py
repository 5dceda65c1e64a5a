"""The digests with which replicas are compared."""

from pathlib import Path

import numpy as np
import pytest
import torch

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankPosition
from keepstep.protocol.verification import KEPT_DIGESTS, ReplicaDigest, publish_digest, read_digests
from keepstep.run.replica_digests import digest_arrays
from keepstep.snapshot.writing.writer import SnapshotWriter
from workers.checkpoint.pinned_snapshots import UnusableSnapshot
from workers.checkpoint.writer import commit_checkpoint, write_share


def test_one_bit_changes_the_digest_of_its_array() -> None:
    state = {"torch": torch.ones(3, 4, dtype=torch.bfloat16), "numpy": np.ones((3, 4)).T, "scalar": np.int8(1), "empty": torch.ones(0)}
    before, _ = digest_arrays(list(state.items()))
    state["torch"].view(torch.int16)[-1, -1] ^= 1
    state["numpy"].view(np.int64)[-1, -1] ^= 1
    after, _ = digest_arrays(list(state.items()))
    assert [path for path in before if before[path] != after[path]] == ["torch", "numpy"]
    assert state["torch"].untyped_storage().resizable()


def test_only_the_newest_digests_are_kept_even_after_a_damaged_file(tmp_path: Path) -> None:
    NodeFiles(tmp_path).replica_digests(0).write_text('[{"step": "x"}, 1]')
    for step in range(20):
        publish_digest(tmp_path, 0, ReplicaDigest(0, step, 1), {})
    assert (len(read_digests(tmp_path, 0)), len(list(tmp_path.iterdir()))) == (KEPT_DIGESTS, KEPT_DIGESTS + 1)


def test_without_digests_the_commit_compares_the_blocks_of_the_nodes(tmp_path: Path) -> None:
    shares, storage = [], str(tmp_path / "storage")
    for rank in (0, 1):
        SnapshotWriter(tmp_path, RankPosition(rank, 2, 0, 1, 0), 0).write(5, {"weight": np.full(4, rank)}, {}, pin=True)
        shares.append(write_share(tmp_path, storage, 5, 1, 0, rank, 2, [rank]))
    with pytest.raises(UnusableSnapshot, match="replicas differ"):
        commit_checkpoint(storage, "job", 1, 0, 5, 2, shares, 0.0, 0.0)


@pytest.mark.parametrize("part", [slice(None), slice(10, None), slice(10, None, 2)])
def test_a_view_of_freed_memory_is_not_read(part: slice) -> None:
    view = torch.ones(100)[part]
    view.untyped_storage().resize_(0)
    with pytest.raises(ValueError, match="freed"):
        digest_arrays([("view", view)])
