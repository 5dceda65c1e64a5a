"""Checkpoints in an object store: a real S3 server on this machine, reached as a user's would be."""

from collections.abc import Iterator
from pathlib import Path

import fsspec
import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.protocol.verification import DELIVERED_SLOT, SketchFile, SketchHeader, read_sketch, write_sketch
from keepstep.snapshot.writing.writer import SnapshotWriter
from orchestrator.storage.bundles import BundleStore
from orchestrator.storage.checkpoints import stream_archive
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.keepstep.restored import read_staged
from tests.keepstep.snapshot.object_store import s3_prefix as s3_prefix  # a fixture
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.workers.make import spec
from workers.checkpoint.catalog import (
    list_checkpoints,
    pin_checkpoint,
    remove_checkpoint,
    stage_checkpoint,
    unpin_checkpoint,
    verify_checkpoint,
)
from workers.checkpoint.damage import corrupt_byte
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.coordinator.checkpoint_listing import read_catalog
from workers.health.storage_proof import require_writable
from workers.replication.sketches import deliver_sketches, store_sketches
from workers.storage import uploads
from workers.storage.folders import open_folder
from workers.storage.records import Fenced, FolderOwner, claim_ownership

pytestmark = pytest.mark.slow

pytest.importorskip("s3fs", reason="needs keepstep[s3]")


def save(shm: Path, s3_url: str, writer: SnapshotWriter, step: int) -> str:
    writer.write(step, {"w": np.arange(3_000_000) + step}, {"parts": {"sample": step}}, pin=False)
    share = write_share(shm, s3_url, step, 1, 0, 0, 1, [0])
    return commit_checkpoint(s3_url, "job-x", 1, 0, step, 1, [share], 1.0, 2.0).url


def test_a_checkpoint_round_trips(shm: Path, s3_url: str) -> None:
    claim_ownership(s3_url, FolderOwner("job-x", 1, 0))
    writer = SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0)
    first, second = save(shm, s3_url, writer, 10), save(shm, s3_url, writer, 20)
    assert [(c.url, c.step, c.problem) for c in list_checkpoints(s3_url)] == [(second, 20, None), (first, 10, None)]
    assert verify_checkpoint(second) is None
    size, chunks = stream_archive(second)
    assert sum(map(len, chunks)) == size
    assert pin_checkpoint(first)
    assert not remove_checkpoint(first)
    unpin_checkpoint(first)
    corrupt_byte(second)
    assert "does not match its checksum" in str(verify_checkpoint(second))
    assert "does not match its checksum" in str(stage_checkpoint(second, shm, "staged", [0], 1))
    assert stage_checkpoint(first, shm, "staged", [0], 1) is None
    found = read_staged(shm / "staged", 0, 1)
    assert found.shared["w"].tobytes() == (np.arange(3_000_000) + 10).tobytes()
    assert found.own == {"parts": {"sample": 10}}
    assert remove_checkpoint(first)
    assert [c.step for c in read_catalog(spec(1, storage_url=s3_url, attempt=2, job_id="job-x"), 3)[0]] == [20]
    with pytest.raises(Fenced, match="was replaced by attempt 2, generation 3"):
        save(shm, s3_url, writer, 30)


@pytest.mark.exhaustive
def test_rights_for_one_prefix_are_enough(shm: Path, s3_prefix: str, tmp_path: Path) -> None:
    require_writable(s3_prefix)
    assert open_folder(s3_prefix).child("jobs").folders() == []
    bundles, sha = BundleStore(f"{s3_prefix}/bundles"), "a" * 64
    (tmp_path / "code.zip").write_text("code")
    bundles.store(sha, tmp_path / "code.zip")
    assert bundles.exists(sha)
    home = f"{s3_prefix}/jobs/job-x"
    claim_ownership(home, FolderOwner("job-x", 1, 0))
    open_folder(home).create("lock", b"pins")
    url = save(shm, home, SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0), 10)
    assert verify_checkpoint(url) is None
    assert remove_checkpoint(url)


@pytest.mark.exhaustive
def test_a_checkpoint_carries_sketches_until_it_is_removed(shm: Path, s3_url: str) -> None:
    url = save(shm, s3_url, SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0), 19)
    sketch = SketchFile(SketchHeader(19, 20, 0, 1, 1.0, None), b"values")
    write_sketch(shm, 0, 0, sketch)
    store_sketches(shm, url, 19, [0], 0)
    deliver_sketches(url, shm, [0])
    assert read_sketch(shm, 0, DELIVERED_SLOT) == sketch
    remove_checkpoint(url)
    with pytest.raises(FileNotFoundError):
        store_sketches(shm, url, 19, [0], 0)
    assert not open_folder(url).exists()


def test_parts_grow_with_the_file(s3_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "PARTS_PER_SIZE", 2)
    chunks = [bytes([number]) * uploads.FIRST_PART_BYTES for number in range(7)]
    open_folder(s3_url).write("huge", chunks)
    file_system, key = fsspec.core.url_to_fs(f"{s3_url}/huge")
    assert file_system.info(key, refresh=True)["ETag"].strip('"').rpartition("-")[2] == "5"  # of 1, 1, 2, 2 and 1 chunks
    assert list(open_folder(s3_url).read("huge")) == chunks


def test_a_failed_upload_leaves_no_file_and_no_parts(s3_url: str) -> None:
    def chunks() -> Iterator[bytes]:
        yield bytes(uploads.FIRST_PART_BYTES)
        raise InterruptedError

    with pytest.raises(InterruptedError):
        open_folder(s3_url).write("half", chunks())
    assert open_folder(s3_url).files() == []
    assert fsspec.core.url_to_fs(s3_url)[0].list_multipart_uploads("bucket") == []
