"""What a checkpoint's files promise: any range is verified alone, and a damaged slot never gets in."""

import json
import threading
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import xxhash

import keepstep
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.checkpoint_format import FileEntry, parse_index
from keepstep.snapshot.checkpoints.contents import CheckpointContents, FileExtent
from keepstep.snapshot.layout import BLOCK
from keepstep.snapshot.slots import SectionKind, list_snapshots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from tests.keepstep.local_runs import flip_in_slot, store_checkpoint
from workers.checkpoint import pinned_snapshots, staged_share, writer
from workers.checkpoint.catalog import list_checkpoints, open_contents, read_manifest, stage_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.storage.folders import open_folder

WEIGHTS = np.arange(4 * BLOCK // 8, dtype=np.float64)


def snapshot(shm: Path, ranks: int = 1) -> None:
    for rank in range(ranks):
        own = {"parts": {"data": {"seen": WEIGHTS + rank, "at": rank}}}
        SnapshotWriter(shm, RankPosition(rank, ranks, rank, ranks, 0), 0).write(1, {"model": {"w": WEIGHTS, "tied": WEIGHTS}}, own, True)


def opened(url: str) -> CheckpointContents:
    return open_contents(open_folder(url), read_manifest(open_folder(url))[0])


def test_damage_spoils_only_the_ranges_that_touch_its_block(shm: Path, tmp_path: Path) -> None:
    snapshot(shm)
    url = store_checkpoint(shm, tmp_path, 1, 1)
    (at,) = opened(url).extents(0, SectionKind.OWN).values()
    with open(f"{url}/{at.file}", "r+b") as file:
        file.seek(2 * BLOCK + 7)
        file.write(b"?")
    contents = opened(url)
    assert [spec.path for spec in contents.specs(0, SectionKind.OWN)] == ["own/parts/data/seen"]
    for start, end in ((at.start, 2 * BLOCK), (BLOCK - 3, BLOCK + 5), (3 * BLOCK, at.start + at.size), (at.start, at.start)):
        assert b"".join(contents.chunks(FileExtent(at.file, start, end - start))) == WEIGHTS.tobytes()[start - at.start : end - at.start]
    for start in (2 * BLOCK - 1, 3 * BLOCK - 1):
        with pytest.raises(StateError, match=r"rank-0\.safetensors does not match its checksum"):
            list(contents.chunks(FileExtent(at.file, start, 2)))


def test_staging_reads_the_segments_of_all_files_at_once(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot(shm, 2)
    url = store_checkpoint(shm, tmp_path, 1, 2)
    assert stage_checkpoint(url, shm, "whole", [0, 1], 2) is None
    monkeypatch.setattr(staged_share, "SEGMENT_BYTES", 3 * BLOCK)
    all_have_begun, thread = threading.Barrier(3 * 2, timeout=30), threading.local()  # three files with two segments each

    def meet_once(size: int) -> None:
        if not vars(thread):
            thread.number = all_have_begun.wait()

    assert stage_checkpoint(url, shm, "in-segments", [0, 1], 2, meet_once) is None
    whole, in_segments = ({file.name: file.read_bytes() for file in (shm / name).iterdir()} for name in ("whole", "in-segments"))
    assert in_segments == whole


@pytest.mark.parametrize(
    ("part", "at"), [(SectionKind.OWN, 20), (SectionKind.OWN, 3 * BLOCK), (SectionKind.OWN, -2), (SectionKind.SHARED, 4 * BLOCK + 5)]
)
def test_a_flipped_bit_in_a_slot_fails_the_write(shm: Path, tmp_path: Path, part: SectionKind, at: int) -> None:
    snapshot(shm, 2)
    flip_in_slot(shm, 0, 1, part, at)
    with pytest.raises(pinned_snapshots.UnusableSnapshot, match="the snapshot of rank 0 at step 1 does not match its checksum"):
        store_checkpoint(shm, tmp_path, 1, 2)
    assert [held.rank for held in list_snapshots(shm, [0, 1], verify=False)] == [1]
    assert not [ref for ref in list_checkpoints(str(tmp_path)) if ref.has_manifest]
    assert not list(tmp_path.rglob("*.part"))


def test_only_the_first_nodes_write_shared_arrays(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "MOST_SHARED_FILES", 2)
    model = {f"w{i}": np.full(9, i) for i in range(5)}
    for rank in range(3):
        SnapshotWriter(shm, RankPosition(rank, 3, 0, 1, 0), 0).write(1, {"model": model}, {}, pin=True)
    shares = [write_share(shm, str(tmp_path), 1, 1, 0, node, 3, [node]) for node in range(3)]
    assert [len(share.files) for share in shares] == [2, 2, 1]
    for wrong, words in (({"node_count": 4}, "as node 2 of 4"), ({"shared_xxh3": "0"}, "nodes 0 and 2 differ")):
        with pytest.raises(StateError, match=words):
            commit_checkpoint(str(tmp_path), "job", 1, 0, 1, 3, [*shares[:2], replace(shares[2], **wrong)], 0.0, 1.0)
    np.testing.assert_equal(keepstep.load(commit_checkpoint(str(tmp_path), "job", 1, 0, 1, 3, shares, 0.0, 1.0).url).read(), model)


def pack_index(**changes: Any) -> bytes:
    return zlib.compress(json.dumps({"arrays": {}, "tree": None, "files": []} | changes).encode())


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(b"{}", id="not compressed"),
        pytest.param(zlib.compress(b"[" * 100_000), id="nested without end"),
        pytest.param(pack_index(arrays={"a": [90, 11]}), id="an array in the index"),
        pytest.param(pack_index(arrays={"a": [-1, 1]}), id="an array before the file"),
        pytest.param(pack_index(arrays={"a": [0.5, 1]}), id="half a byte"),
        pytest.param(pack_index(tree=[]), id="a list for a tree"),
    ],
)
def test_a_forged_index_is_refused(text: bytes) -> None:
    index = bytes(8) + text
    file = FileEntry("rank-0.safetensors", 100 + len(index), "", 0, len(index), xxhash.xxh3_64_hexdigest(index))
    with pytest.raises(StateError, match="cannot read the index of rank-0"):
        parse_index(file, index)
