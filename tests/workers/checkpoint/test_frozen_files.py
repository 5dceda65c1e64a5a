"""A job stores frozen arrays once. Every checkpoint stays complete, and damage to the shared file is found and repaired."""

import os
import shutil
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil
import pytest

import keepstep
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.checkpoint_format import FOLDER, FROZEN, NodeShare
from keepstep.snapshot.slots import SectionKind, unpin_snapshots
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.tree import StateError
from orchestrator.storage.checkpoints import stream_archive
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.keepstep.restored import read_staged
from tests.keepstep.snapshot.object_store import s3_url as s3_url
from workers.checkpoint import pinned_snapshots
from workers.checkpoint.catalog import (
    discard_failed_write,
    inspect_checkpoint,
    list_array_files,
    open_contents,
    pin_checkpoint,
    read_manifest,
    remove_checkpoint,
    remove_uncommitted,
    stage_checkpoint,
    verify_checkpoint,
)
from workers.checkpoint.external_checkpoints import open_checkpoint
from workers.checkpoint.frozen_files import SLICES, remove_unneeded
from workers.checkpoint.writer import MIN_FROZEN_BYTES, commit_checkpoint, write_share
from workers.contract.agent_messages import CheckpointProblem
from workers.contract.messages import CheckpointRecord
from workers.storage.folders import open_folder
from workers.storage.records import FolderOwner, claim_ownership

ADAPTER_BYTES = 80_000  # bytes for each rank


def read_back(url: str) -> CheckpointProblem | None:
    return verify_checkpoint(url, list_array_files(url))


class Job:
    """Nodes of one rank. Each rank has frozen weights in its own state, or else all share them."""

    def __init__(self, shm: Path, url: str, nodes: int = 1, part: SectionKind = SectionKind.SHARED) -> None:
        self.shm, self.url, self.nodes, self.part, self.step = shm, url, nodes, part, 0
        self.frozen = open_folder(url).child(FOLDER).child(FROZEN)
        self.weights = [np.random.default_rng(i).random(MIN_FROZEN_BYTES // 8) for i in range(nodes)]
        self.restart(1)

    def restart(self, attempt: int) -> None:
        """Start an attempt with empty memory, and take its first step."""
        self.attempt, self.writers = attempt, []
        claim_ownership(self.url, FolderOwner("job", attempt, 0))
        for rank in range(self.nodes):
            shutil.rmtree(self.shm / str(rank), ignore_errors=True)
            (self.shm / str(rank)).mkdir()
            self.writers.append(SnapshotWriter(self.shm / str(rank), RankPosition(rank, self.nodes, 0, 1, 0), 0))
        self.train()

    def model(self, rank: int) -> dict[str, Any]:
        base = {f"base{i}": each for i, each in enumerate(self.weights if self.part is SectionKind.SHARED else [self.weights[rank]])}
        return base | {"tied": base["base0"], "adapter": np.full(ADAPTER_BYTES // 8, float(self.step))}

    def train(self) -> None:
        self.step += 1
        for rank, writer in enumerate(self.writers):
            unpin_snapshots(self.shm / str(rank), [rank], self.step - 1)
            state = {"model": self.model(rank)}
            shared, own = (state, {}) if self.part is SectionKind.SHARED else ({}, state)
            assert writer.write(self.step, shared, {"parts": own, "elastic": True}, pin=True)

    def write(self) -> list[NodeShare]:
        self.train()
        return [write_share(self.shm / str(n), self.url, self.step, self.attempt, 0, n, self.nodes, [n]) for n in range(self.nodes)]

    def commit(self, shares: list[NodeShare]) -> CheckpointRecord:
        return commit_checkpoint(self.url, "job", self.attempt, 0, self.step, self.nodes, shares, 1.0, 2.0)

    def save(self) -> CheckpointRecord:
        record = self.commit(self.write())
        assert read_back(record.url) is None
        return record

    def stored(self) -> dict[str, int | None]:
        """Return the inode of each frozen file."""
        return {file.name: file.inode for file in self.frozen.files() if file.name.endswith(".safetensors")}

    def check(self, url: str) -> None:
        """Assert that a restart would read the newest state from ``url``."""
        folder = open_checkpoint(url)
        contents = open_contents(folder, read_manifest(folder)[0])
        for rank in range(self.nodes):
            found = {path.rpartition("/")[2]: b"".join(contents.chunks(at)) for path, at in contents.extents(rank, self.part).items()}
            assert found == {name: a.tobytes() for name, a in self.model(rank).items()}

    def damage(self) -> None:
        (name,) = self.stored()
        data = bytearray(b"".join(self.frozen.read(name)))
        data[-5000] ^= 1
        self.frozen.write(name, [bytes(data)])


def measure_io(do: Callable[[], object]) -> tuple[int, int]:
    """Return the bytes that a call reads and writes, without its reads of snapshots."""
    before = psutil.Process().io_counters()
    with mock.patch.object(pinned_snapshots, "os", wraps=os) as calls:
        do()
    after = psutil.Process().io_counters()
    snapshot_bytes = sum(size for (_, size, _), _ in calls.pread.call_args_list)
    return after.read_chars - before.read_chars - snapshot_bytes, after.write_chars - before.write_chars


@pytest.mark.slow
@pytest.mark.parametrize("part", SectionKind)
def test_later_checkpoints_write_only_what_changes(shm: Path, tmp_path: Path, part: SectionKind) -> None:
    job = Job(shm, str(tmp_path), 2, part)
    first, stored = job.save(), job.stored()
    assert len(stored) == 2
    assert first.bytes > first.frozen_bytes > 2 * MIN_FROZEN_BYTES
    read, written = measure_io(job.save)
    assert read < first.bytes / 4
    assert ADAPTER_BYTES < written < 1.5 * ADAPTER_BYTES * (2 if part is SectionKind.OWN else 1)
    job.restart(2)
    job.check(job.save().url)
    assert job.stored() == stored


@pytest.mark.slow
def test_ranks_with_equal_frozen_arrays_share_a_file(shm: Path, tmp_path: Path) -> None:
    job = Job(shm, str(tmp_path), 2, SectionKind.OWN)
    job.weights[1][:] = job.weights[0]
    job.restart(2)
    job.check(job.save().url)
    assert len(job.stored()) == 1


@pytest.mark.slow
def test_a_download_is_complete_and_a_lone_folder_names_the_remedy(shm: Path, tmp_path: Path) -> None:
    job = Job(shm, str(tmp_path / "job"))
    url, tar, bundle = job.save().url, tmp_path / "download.tar", tmp_path / f"{'0' * 64}.zip"
    size, chunks = stream_archive(url)
    assert tar.write_bytes(b"".join(chunks)) == size
    with tarfile.open(tar) as opened:
        opened.extractall(tmp_path / "unpacked", filter="data")
    for path in (Path(url), tar, *(tmp_path / "unpacked").iterdir()):
        assert inspect_checkpoint(str(path), 1) == job.step
        job.check(str(path))
        assert np.array_equal(keepstep.load(path).read()["tied"], job.weights[0])
    with zipfile.ZipFile(bundle, "w") as packed:
        for file in (tmp_path / "job").rglob("*"):
            packed.write(file, file.relative_to(tmp_path))
    job.check(f"{bundle}/{Path(url).relative_to(tmp_path)}")
    alone = shutil.copytree(url, tmp_path / "alone")
    for read in (lambda: keepstep.load(alone), lambda: inspect_checkpoint(str(alone), 1)):
        with pytest.raises(StateError, match=r"is missing.*Copy that folder.*keepstep job checkpoints download"):
            read()


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.slow)])
def job(request: pytest.FixtureRequest, shm: Path, tmp_path: Path) -> Job:
    return Job(shm, str(tmp_path) if request.param == "folder" else request.getfixturevalue("s3_url"))


def test_a_frozen_file_stays_exactly_as_long_as_it_is_needed(job: Job) -> None:
    old = job.save()
    (first,) = job.stored()
    assert pin_checkpoint(old.url)
    job.weights[0][0] += 1
    job.restart(2)
    shares = job.write()
    both = job.stored()
    remove_unneeded(job.url, 2)  # one is pinned, and one is being written
    assert (len(both), job.stored()) == (2, both)
    new = job.commit(shares)
    assert not remove_checkpoint(old.url)
    remove_unneeded(job.url, 2)
    assert job.stored() == both
    open_folder(old.url).remove_all()  # by hand
    job.frozen.write(".left-by-a-killed-writer.part", [b"x"])
    remove_unneeded(job.url, 1)  # a replaced attempt
    assert job.stored() == both
    remove_unneeded(job.url, 2)
    assert {file.name for file in job.frozen.files()} == both.keys() - {first}
    assert remove_uncommitted(job.url, 3, 0) == []
    job.check(new.url)


def test_a_checkpoint_that_was_renamed_by_hand_keeps_its_frozen_file(shm: Path, tmp_path: Path) -> None:
    job = Job(shm, str(tmp_path))
    best = Path(job.save().url).rename(tmp_path / FOLDER / "best")
    remove_unneeded(job.url, 1)
    job.check(str(best))


@pytest.mark.parametrize("part", SectionKind)
def test_a_resize_reads_frozen_files(shm: Path, tmp_path: Path, part: SectionKind) -> None:
    job = Job(shm, str(tmp_path), 2, part)
    record = job.save()
    assert record.frozen_bytes > 2 * MIN_FROZEN_BYTES
    assert stage_checkpoint(record.url, shm, "staged", [0], 1) is None
    state = read_staged(shm / "staged", 0, 1)
    for rank, own in enumerate(state.ranks):
        np.testing.assert_equal((state.shared if part is SectionKind.SHARED else own["parts"])["model"], job.model(rank))
    assert len(state.ranks) == 2


def test_a_failed_write_gives_back_only_its_own_frozen_file(shm: Path, tmp_path: Path) -> None:
    job = Job(shm, str(tmp_path))
    job.write()
    discard_failed_write(job.url, job.step, 1, 0)
    assert job.stored() == {}
    kept = job.save()
    job.write()
    discard_failed_write(job.url, job.step, 1, 0)
    assert verify_checkpoint(kept.url) is None
    shares = job.write()
    job.frozen.remove_all()
    with pytest.raises(StateError, match=r"frozen/frozen-.*not committed"):
        job.commit(shares)
    job.save()
    assert verify_checkpoint(kept.url) is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("noticed_by", ["a new attempt", "a verification"])
def test_the_next_checkpoint_repairs_all_that_need_a_damaged_file(job: Job, noticed_by: str) -> None:
    old = job.save()
    job.damage()
    if noticed_by == "a new attempt":
        job.restart(2)
    else:
        assert "does not match its checksum" in str(verify_checkpoint(old.url))
    job.save()
    assert verify_checkpoint(old.url) is None


@pytest.mark.slow
def test_reading_back_covers_a_new_file_at_once_and_a_known_one_in_turns(shm: Path, tmp_path: Path) -> None:
    job = Job(shm, str(tmp_path))
    first = job.commit(job.write())
    job.damage()
    assert "does not match its checksum" in str(read_back(first.url))
    second = job.save()
    job.damage()
    assert any(read_back(second.url) for _ in range(SLICES))
    job.save()
    assert verify_checkpoint(first.url) is None
