"""The server limits and distrusts the files that a job writes."""

import json
import shutil
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orchestrator.errors import RefusedError, Unavailable
from orchestrator.storage.checkpoints import StoredCheckpoints
from orchestrator.storage.files import JobFileReader
from workers.checkpoint import catalog
from workers.storage.folders import open_folder

JOB = "job-yvmfvz3wmti2"
CHECKPOINT = f"{JOB}/checkpoints/step-000000000020.a1.g0"


@contextmanager
def assert_peak_memory_below(limit: float = 20e6) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < limit
    finally:
        tracemalloc.stop()


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    folder = tmp_path / CHECKPOINT
    shutil.copytree(Path(__file__).parents[2] / "releases/0.3/storage/jobs" / CHECKPOINT, folder)
    return folder


def test_an_output_manifest_with_a_path_outside_the_job_is_refused(tmp_path: Path) -> None:
    text = json.dumps({"files": [{"path": "../../other", "bytes": 0, "xxh3": "0" * 16}]})
    open_folder(str(tmp_path / "outputs")).write("model.json", [text.encode()])
    with pytest.raises(RefusedError, match="damaged"):
        JobFileReader(JOB, str(tmp_path), ["model"]).list_files_below()


def test_a_file_index_with_a_path_outside_the_job_is_refused(tmp_path: Path) -> None:
    folder = open_folder(f"memory:/{tmp_path}")
    text = json.dumps({"versions": {"work/a": {"generation": [1, 0], "written_ns": 0, "data": "../../other"}}})
    folder.child("files").write("a.json", [text.encode()])
    with pytest.raises(RefusedError, match="damaged"):
        JobFileReader(JOB, folder.url, ()).list_files_below()
    folder.remove_all()


def test_long_paths_count_by_their_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orchestrator.storage.files.LIST_BYTES", 200_000)
    for name in ("short", "\U0001f600" + "x" * 250):
        (tmp_path / "work" / name).mkdir(parents=True)
        for number in range(250):
            (tmp_path / "work" / name / str(number)).touch()
    files = JobFileReader(JOB, str(tmp_path), ())
    assert len(files.list_files_below("work/short")) == 250
    with pytest.raises(RefusedError, match="name a folder with fewer"):
        files.list_files_below()


def test_too_many_folders_are_neither_damage_nor_an_empty_list(checkpoint: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.storage.folders.LISTING_BYTES", 0)
    with pytest.raises(Unavailable, match="remove"):
        StoredCheckpoints().list_records(str(checkpoint.parents[1]), expected=True)


def test_a_listing_stops_at_its_deadline(checkpoint: Path) -> None:
    with pytest.raises(TimeoutError, match="too long"):
        catalog.list_checkpoints(str(checkpoint.parents[1]), deadline=0.0)


def test_deleting_holds_no_list_of_files(tmp_path: Path) -> None:
    folder = open_folder(str(tmp_path / JOB))
    folder.make()
    for number in range(2000):
        (tmp_path / JOB / f"{number:0250}").touch()
    with assert_peak_memory_below(300_000):
        folder.remove_all()
    assert not folder.exists()
