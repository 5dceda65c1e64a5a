"""Reads, writes and deletions stay inside a job's folder."""

import os
import pwd
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.users import NOBODY, needs_root
from tests.workers.make import spec
from workers.files.outputs import BadOutputError, list_outputs
from workers.logs.parts import PART_BYTES, LogParts, remove_old_logs
from workers.storage.folders import LocalFolder, Untrusted
from workers.system.descriptors import FOLDER_HANDLE, closing_fd, walk_bottom_up
from workers.system.unix_users import FileUser, file_rights_of, hand_over_folder


@pytest.fixture
def home(tmp_path: Path) -> Path:
    home = tmp_path / "job-aaaaaaaaaaaa"
    (home / "work/out").mkdir(parents=True)
    return home


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/data").write_text("foreign")
    return tmp_path / "outside"


@pytest.fixture
def mounted(home: Path, outside: Path) -> Iterator[Path]:
    if subprocess.call(["mount", "--bind", outside, home / "work/out"], stderr=subprocess.DEVNULL):
        pytest.skip("only root can mount")
    yield home / "work/out"
    subprocess.check_call(["umount", home / "work/out"])


def test_a_mount_is_neither_read_nor_written_nor_emptied(home: Path, outside: Path, mounted: Path) -> None:
    with pytest.raises(Untrusted, match="mount"):
        LocalFolder(mounted).open("data")
    with pytest.raises(Untrusted, match="mount"):
        LocalFolder(mounted).write("data", [b"changed"])
    with pytest.raises(BadOutputError, match="mount point"):
        list_outputs(spec(outputs={"model": "out"}), home)
    (home / "own").touch()
    LocalFolder(home).remove_all()
    assert not (home / "own").exists()
    assert (outside / "data").read_text() == "foreign"


def test_a_new_user_gets_nothing_from_outside(home: Path, outside: Path, mounted: Path) -> None:
    (outside / "linked").touch()
    os.link(outside / "linked", home / "hard")
    (home / "soft").symlink_to(outside / "data")
    (home / "work/own").touch()
    hand_over_folder(home, pwd.getpwuid(NOBODY))
    assert {path.stat().st_uid for path in (outside, *outside.iterdir())} == {0}
    assert {path.lstat().st_uid for path in (home, home / "soft", home / "work", home / "work/own")} == {NOBODY}


@pytest.mark.parametrize("name", ["../outside/data", "link/data", "..", "a\0"])
def test_a_name_is_never_a_path(home: Path, outside: Path, name: str) -> None:
    (home / "link").symlink_to(outside)
    folder = LocalFolder(home)
    for action in (folder.size, folder.open, folder.remove, lambda name: folder.write(name, [])):
        with pytest.raises(Untrusted):
            action(name)


def test_logs_are_not_written_or_removed_through_links(home: Path, outside: Path) -> None:
    (home / "logs/a1").mkdir(parents=True)
    (home / "logs/a1/g0").symlink_to(outside)
    (home / "logs/rank-0.log").symlink_to(outside / "data")
    (outside / "rank-0.log").touch()
    os.truncate(outside / "rank-0.log", 8 * PART_BYTES)
    for log in ("logs/rank-0.log", "logs/a1/g0/rank-0.log"):
        with pytest.raises(Untrusted):
            LogParts(home / log).write(b"line", 0, 0)
    remove_old_logs(home, [0], 1)
    assert (outside / "rank-0.log").stat().st_size == 8 * PART_BYTES


def test_a_walk_ends_if_its_folder_is_moved_out(home: Path, outside: Path) -> None:
    (home / "work/out/file").touch()
    with closing_fd(os.open(home, FOLDER_HANDLE)) as top:
        entries = walk_bottom_up(top)
        assert next(entries)[1] == "file"
        (home / "work/out").rename(outside / "out")
        with pytest.raises(OSError, match="was moved"):
            next(entries)


@needs_root
def test_a_bundle_opens_in_a_folder_that_its_user_cannot_list(open_place: Path) -> None:
    (open_place / "code.zip").write_text("code")
    open_place.chmod(0o1701)
    with file_rights_of(FileUser(NOBODY, NOBODY)):
        assert list(LocalFolder(open_place).read("code.zip")) == [b"code"]


@needs_root
def test_rights_change_only_for_one_thread_and_come_back(outside: Path) -> None:
    read = (outside / "data").read_text
    with ThreadPoolExecutor(1) as other:
        groups = other.submit(os.getgroups).result()
        with file_rights_of(FileUser(NOBODY, NOBODY, (12345,))):
            assert os.getgroups() == [12345]
            assert other.submit(os.getgroups).result() == groups
            assert other.submit(read).result() == "foreign"
            with pytest.raises(PermissionError):
                read()
    assert (read(), os.getgroups()) == ("foreign", groups)
