"""The files that a job writes cannot make the server use much memory, and large honest ones still open."""

import json
import shutil
import tracemalloc
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import xxhash

from keepstep.snapshot.formats.checkpoint_format import MANIFEST, CheckpointManifest, FileEntry, encode_manifest, frozen_file, rank_file
from orchestrator.adapters.storage.checkpoints import StoredCheckpoints
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.services.jobs.results.files import JobFileReader
from workers.checkpoint import catalog
from workers.storage.folders import open_folder

JOB = "job-yvmfvz3wmti2"
CHECKPOINT = f"{JOB}/checkpoints/step-000000000020.a1.g0"
DENSE = b"[[[[[[[[]]]]]]]]," * 100_000


@contextmanager
def little_memory(limit: float = 20e6) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < limit
    finally:
        tracemalloc.stop()


@pytest.fixture
def large(tmp_path: Path) -> Path:
    """A checkpoint whose manifest has a long list of nodes."""
    folder = tmp_path / CHECKPOINT
    shutil.copytree(Path(__file__).parents[2] / "releases/0.3/storage/jobs" / CHECKPOINT, folder)
    body = (folder / MANIFEST).read_bytes()[38:-2].replace(b'"nodes":[', b'"nodes":[' + DENSE, 1)
    (folder / MANIFEST).write_bytes(b'{"xxh3":"%b","manifest":%b}\n' % (xxhash.xxh3_64_hexdigest(body).encode(), body))
    return folder


@pytest.mark.slow
def test_a_large_manifest_opens_with_little_memory(large: Path, tmp_path: Path) -> None:
    stored = StoredCheckpoints()
    (parsed,) = catalog.list_checkpoints(str(tmp_path / JOB))
    with little_memory():
        assert stored.list_records(str(tmp_path / JOB), expected=True) == {str(large): parsed.record}
        assert stored.verify(str(large)) is None
        (tmp_path / "a.tar").write_bytes(b"".join(stored.archive(str(large)).chunks))
        assert stored.inspect(str(tmp_path / "a.tar"), 2, None) == 20


def test_a_large_manifest_is_damaged_if_changed_but_not_if_reformatted(large: Path) -> None:
    text = (large / MANIFEST).read_bytes()
    (large / MANIFEST).write_bytes(text.replace(b"nodes", b"notes"))
    assert "checksum" in str(StoredCheckpoints().verify(str(large)))
    (large / MANIFEST).write_bytes(text.replace(b":", b": ", 1))
    with pytest.raises(Unavailable, match="original file"):
        StoredCheckpoints().verify(str(large))


def test_the_scan_finds_all_files_of_thousands_of_ranks(tmp_path: Path) -> None:
    names = [*map(rank_file, range(8192)), frozen_file("a" * 16, "b" * 16)]
    files = [FileEntry(name, 10 + number, f"{number:016x}", number, 5, "c" * 16) for number, name in enumerate(names)]
    manifest = CheckpointManifest(JOB, 1, 2, 3, 8192, [[*range(8192)]], 4.5, 6.5, files, finite=False, ruined=True)
    (tmp_path / MANIFEST).write_bytes(encode_manifest(manifest))
    scanned, _ = catalog.read_manifest(open_folder(str(tmp_path)), scan=True)
    assert scanned == replace(manifest, nodes=[], files=[FileEntry(file.name, file.bytes, file.xxh3) for file in files])


def test_a_forged_list_of_outputs(tmp_path: Path) -> None:
    text = json.dumps({"files": [{"path": "ab/" * 10**6, "bytes": 0, "xxh3": "0" * 16}]})
    open_folder(str(tmp_path / "outputs")).write("model.json", [text.encode()])
    with little_memory(), pytest.raises(RefusedError, match="damaged"):
        JobFileReader(JOB, str(tmp_path), ["model"]).list_files_below()


def test_a_forged_index(tmp_path: Path) -> None:
    folder = open_folder(f"memory:/{tmp_path}")
    text = json.dumps({"versions": {"work/" + "ab/" * 10**6: {"generation": [1, 0], "written_ns": 0}}})
    folder.child("files").write("a.json", [text.encode()])
    with little_memory(), pytest.raises(RefusedError, match="damaged"):
        JobFileReader(JOB, folder.url, ()).list_files_below()
    folder.remove_all()


def test_long_paths_count_by_their_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.services.jobs.results.files.LIST_BYTES", 200_000)
    for name in ("short", "\U0001f600" + "x" * 250):
        (tmp_path / "work" / name).mkdir(parents=True)
        for number in range(250):
            (tmp_path / "work" / name / str(number)).touch()
    files = JobFileReader(JOB, str(tmp_path), ())
    assert len(files.list_files_below("work/short")) == 250
    with pytest.raises(RefusedError, match="name a folder with fewer"):
        files.list_files_below()


@pytest.mark.parametrize("limit", ["checkpoint.catalog.MOST_SCANNED", "storage.folders.LISTING_BYTES"])
def test_too_many_folders_are_neither_damage_nor_an_empty_list(large: Path, limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"workers.{limit}", 0)
    with pytest.raises(Unavailable, match="remove"):
        StoredCheckpoints().list_records(str(large.parents[1]), expected=True)


def test_a_listing_stops_at_its_deadline(large: Path) -> None:
    with pytest.raises(TimeoutError, match="too long"):
        catalog.list_checkpoints(str(large.parents[1]), scan=True, deadline=0.0)


def test_a_bundle_is_opened_once_for_all_files_of_a_checkpoint(tmp_path: Path) -> None:
    frozen = frozen_file("a" * 16, "b" * 16)
    files = [FileEntry(name, 1, "c" * 16) for name in (rank_file(0), frozen)]
    path = tmp_path / f"{'0' * 64}.zip"
    with zipfile.ZipFile(path, "w") as bundle:
        bundle.writestr(f"step/{MANIFEST}", encode_manifest(CheckpointManifest(JOB, 1, 2, 3, 1, [[0]], 4.5, 6.5, files)))
        bundle.writestr(f"step/{rank_file(0)}", "x")
        bundle.writestr(f"frozen/{frozen}", "x")
    with patch("zipfile.ZipFile", wraps=zipfile.ZipFile) as opened:
        assert catalog.inspect_checkpoint(f"{path}/step", 1) == 3
    assert opened.call_count == 1


def test_deleting_holds_no_list_of_files(tmp_path: Path) -> None:
    folder = open_folder(str(tmp_path / JOB))
    folder.make()
    for number in range(2000):
        (tmp_path / JOB / f"{number:0250}").touch()
    with little_memory(300_000):
        folder.remove_all()
    assert not folder.exists()
