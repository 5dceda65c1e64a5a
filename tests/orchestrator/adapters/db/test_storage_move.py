"""`keepstep up --storage` takes the files of the default storage along."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator import maintenance
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.storage.location_check import require_home
from orchestrator.saved_options import STORAGE_FILE
from orchestrator.settings import load_server_settings
from orchestrator.storage_move import adopt_storage
from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.orchestrator.adapters.db.values import new_job, submitted
from workers.files.mirror import FileMirror
from workers.files.script_checkpoints import ScriptCheckpoints
from workers.files.script_files import UNPACKED
from workers.storage.folders import open_folder, read_small_file

HOME = "jobs/job-aaaaaaaaaaaa"
FILES = (f"{HOME}/checkpoints/1/manifest.json", f"{HOME}/work/best.pt", "bundles/a.zip", "uploads/b/parts/c")


def write(path: Path, text: str = "mine") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def used(tmp_path: Path) -> Iterator[SqlStore]:
    """An installation with an active job in the default storage."""
    settings, job = load_server_settings(tmp_path), new_job()
    maintenance.upgrade_database(settings)
    for name in FILES:
        write(tmp_path / "storage" / name)
    for top in ("work", "checkpoints"):
        (tmp_path / "storage" / HOME / top / "link").symlink_to("/etc/passwd")
    with maintenance.open_database(settings.database_url) as engine:
        store = SqlStore(engine)
        require_home(store, settings.storage)
        store.add_job(job, submitted(job), None, "")
        yield store


def test_a_folder_gets_files_owners_and_links(used: SqlStore, tmp_path: Path) -> None:
    old, new = tmp_path / "storage", tmp_path / "shared"
    owner = os.geteuid() or 65534
    os.chown(old / FILES[1], owner, -1)
    foreign = ("jobs/job-bbbbbbbbbbbb/log", "uploads/b/parts/d")
    for name in foreign:
        write(new / name)
    adopt_storage(load_server_settings(tmp_path, storage=str(new)), used, print)
    assert all((root / name).read_text() == "mine" for root in (old, new) for name in FILES)
    assert all((new / name).exists() for name in foreign)
    assert (new / FILES[1]).stat().st_uid == owner
    assert (new / HOME / "work/link").is_symlink()
    assert sorted(os.listdir(new)) == sorted(os.listdir(old))
    assert load_server_settings(tmp_path).storage == used.storage() == str(new)
    with pytest.raises(SettingsError, match="active jobs have their files in"):
        adopt_storage(load_server_settings(tmp_path, storage=str(old)), used, print)
    assert load_server_settings(tmp_path).storage == str(new)


def test_a_move_that_failed_at_the_last_moment_leaves_nothing_outdated(used: SqlStore, tmp_path: Path) -> None:
    old, new = tmp_path / "storage", tmp_path / "shared"
    obstacle = tmp_path / f"{STORAGE_FILE}.tmp"
    obstacle.mkdir()
    with pytest.raises(SettingsError, match="No file is lost"):
        adopt_storage(load_server_settings(tmp_path, storage=str(new)), used, print)
    assert load_server_settings(tmp_path).storage == used.storage() == str(old)
    assert (new / FILES[0]).exists()
    obstacle.rmdir()
    (old / FILES[0]).unlink()
    write(old / FILES[1], "newer")
    adopt_storage(load_server_settings(tmp_path, storage=str(new)), used, print)
    assert not (new / FILES[0]).exists()
    assert (new / FILES[1]).read_text() == "newer"


def test_another_path_to_the_same_folder_keeps_its_marker(used: SqlStore, tmp_path: Path) -> None:
    (tmp_path / "alias").symlink_to("storage")
    adopt_storage(load_server_settings(tmp_path, storage=str(tmp_path / "alias")), used, pytest.fail)
    assert (tmp_path / "storage/installations" / used.installation()).exists()


def test_copied_code_does_not_count_as_written_by_the_job(used: SqlStore, tmp_path: Path) -> None:
    for name in ("work/10.pt", "work/9.pt", UNPACKED, "work/best.pt", "work/inherited.pt"):
        write(tmp_path / "storage" / HOME / name)
        time.sleep(0.02)  # the clock of files is coarse
    os.utime(tmp_path / "storage" / HOME / "work/inherited.pt", (5, 5))
    adopt_storage(load_server_settings(tmp_path, storage=str(tmp_path / "shared")), used, print)
    found = ScriptCheckpoints(tmp_path / "shared" / HOME, "*.pt", reaches_outside=False).list_newest_first(lambda: None)
    assert [(one.path, one.written_ns > 0) for one in found] == [
        ("best.pt", True),
        ("inherited.pt", True),
        ("10.pt", False),
        ("9.pt", False),
    ]


def test_links_lead_into_the_new_folder(used: SqlStore, tmp_path: Path) -> None:
    old, new, link = tmp_path / "storage", tmp_path / "shared", f"{HOME}/work/latest"
    (old / link).symlink_to(old / FILES[1])
    os.lchown(old / link, os.geteuid() or 65534, -1)
    os.utime(old / HOME / "work", (5, 5))
    adopt_storage(load_server_settings(tmp_path, storage=str(new)), used, print)
    assert (new / link).readlink() == new / FILES[1]
    assert (new / link).lstat().st_uid == (old / link).lstat().st_uid
    assert (new / HOME / "work").stat().st_mtime == 5


def test_the_user_learns_what_still_needs_the_old_folder(used: SqlStore, tmp_path: Path) -> None:
    write(tmp_path / "storage/my-data/a")
    job, said = new_job(2), list[str]()
    job = replace(job, spec=job.spec.model_copy(update={"inputs": {"model": str(tmp_path / "storage" / FILES[1])}}))
    used.add_job(job, submitted(job), None, "")
    adopt_storage(load_server_settings(tmp_path, storage=str(tmp_path / "shared")), used, said.append)
    assert all(word in said[-1] for word in ("Don't delete", "my-data", job.id))


@pytest.mark.slow
def test_a_node_gets_the_working_directory_back_from_a_bucket(used: SqlStore, tmp_path: Path, s3_url: str) -> None:
    url, node, best = s3_url, tmp_path / "node", tmp_path / "storage" / FILES[1]
    best.with_name("latest").symlink_to(best)
    os.utime(best, (5, 5))  # as after `chown -R`, its ctime says nothing
    adopt_storage(load_server_settings(tmp_path, storage=url), used, print)
    bucket = open_folder(url)
    assert {read_small_file(bucket, name) for name in FILES if "/work/" not in name} == {b"mine"}
    assert bucket.size(f"{HOME}/checkpoints/link") is None
    node.mkdir()
    FileMirror(node, f"{url}/{HOME}", pytest.fail).begin((2, 0), lambda: None)
    assert (node / "work/best.pt").read_text() == "mine"
    assert (node / "work/link").is_symlink()
    assert (node / "work/best.pt").stat().st_mtime == 5
    assert (node / "work/latest").resolve() == node / "work/best.pt"


def test_nothing_moves_to_a_share_that_is_not_mounted(used: SqlStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path / "fstab", f"/dev/a / ext4\n\n#nas:/b {tmp_path} nfs\nnas:/a {tmp_path}/my\\040share/ nfs nofail 0 0\n")
    monkeypatch.setattr("orchestrator.storage_move.FSTAB", tmp_path / "fstab")
    with pytest.raises(SettingsError, match=r"my share is in .* not mounted"):
        adopt_storage(load_server_settings(tmp_path, storage=str(tmp_path / "my share/keepstep")), used, print)
    adopt_storage(load_server_settings(tmp_path, storage=str(tmp_path / "other")), used, print)
