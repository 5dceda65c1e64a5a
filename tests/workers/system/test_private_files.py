"""What other users of a machine can access, according to the kernel, and what KeepStep closes to them."""

import os
import stat
import subprocess
from pathlib import Path

import pytest

from tests.users import AS_NOBODY, NOBODY, needs_root, open_to_nobody
from workers.system.private_files import (
    OTHERS,
    WORLD,
    find_unsafe_parent,
    is_accessible,
    make_private,
    make_storage_folder,
    private_opener,
    remove_own,
)


@needs_root
@pytest.mark.parametrize("above", [0o700, 0o701, 0o744, 0o755, 0o1777])
@pytest.mark.parametrize("mode", [0o700, 0o704, 0o702, 0o755, 0o777])
def test_a_folder_is_open_when_the_kernel_says_so(open_place: Path, above: int, mode: int) -> None:
    folder = open_place / "above" / "folder"
    folder.mkdir(parents=True)
    folder.chmod(mode)
    folder.parent.chmod(above)
    assert is_accessible(folder, WORLD) == (open_to_nobody([folder]) == [folder])


@needs_root
@pytest.mark.parametrize(("above", "unsafe"), [(0o755, False), (0o775, False), (0o777, True), (0o1777, False)])
def test_a_folder_can_be_replaced_when_the_kernel_says_so(open_place: Path, above: int, unsafe: bool) -> None:
    folder = open_place / "above" / "folder"
    folder.mkdir(parents=True, mode=0o700)
    folder.parent.chmod(above)
    assert find_unsafe_parent(folder) == (folder.parent if unsafe else None)
    moved = subprocess.run(["mv", folder, folder.with_name("moved")], capture_output=True, check=False, cwd="/", **AS_NOBODY)
    assert (moved.returncode == 0) is unsafe


@pytest.mark.parametrize(("mode", "to", "expected"), [(0o750, OTHERS, True), (0o750, WORLD, False), (0o700, OTHERS, False)])
def test_the_group_counts_among_others_and_not_among_strangers(open_place: Path, mode: int, to: int, expected: bool) -> None:
    (open_place / "folder").mkdir()
    (open_place / "folder").chmod(mode)
    assert is_accessible(open_place / "folder", to) is expected


def modes(*paths: Path) -> list[int]:
    return [stat.S_IMODE(path.stat().st_mode) for path in paths]


@pytest.mark.parametrize(
    ("storage", "made"),
    [
        pytest.param(0o700, 0o700, id="private"),
        pytest.param(0o755, 0o700, id="readable for all"),
        pytest.param(0o1777, 0o700, id="writable for all"),
        pytest.param(0o770, 0o770, id="shared with a group"),
        pytest.param(0o2775, 0o2770, id="shared with a group, which new folders inherit"),
    ],
)
def test_folders_in_storage_are_for_the_user_and_the_group_that_shares_it(open_place: Path, storage: int, made: int) -> None:
    open_place.chmod(storage)
    before = os.umask(0o022)
    try:
        make_storage_folder(open_place / "jobs" / "job-x")
        make_storage_folder(open_place / "jobs" / "job-x")
    finally:
        os.umask(before)
    assert modes(open_place, open_place / "jobs", open_place / "jobs" / "job-x") == [storage, made, made]


def test_a_file_in_the_way_of_a_folder_is_an_error(open_place: Path) -> None:
    (open_place / "file").touch()
    with pytest.raises(FileExistsError):
        make_storage_folder(open_place / "file")


def test_make_private_closes_existing_and_new_folders_to_others(open_place: Path) -> None:
    (open_place / "folder").mkdir(mode=0o777)
    make_private(open_place / "folder")
    make_private(open_place / "new" / "folder")
    assert modes(open_place / "folder", open_place / "new" / "folder") == [0o700, 0o700]


def test_only_the_owner_can_read_a_private_file(open_place: Path) -> None:
    with open(open_place / "log", "a", opener=private_opener) as file:
        file.write("x")
    assert modes(open_place / "log") == [0o600]


def test_removing_a_link_leaves_what_it_leads_to(open_place: Path) -> None:
    (open_place / "data").mkdir()
    (open_place / "data" / "kept").touch()
    (open_place / "link").symlink_to(open_place / "data")
    remove_own(open_place / "link")
    remove_own(open_place / "missing")
    assert sorted(path.name for path in open_place.rglob("*")) == ["data", "kept"]
    remove_own(open_place / "data")
    assert list(open_place.iterdir()) == []


@needs_root
def test_what_belongs_to_another_user_is_not_removed(open_place: Path) -> None:
    (open_place / "theirs").mkdir()
    os.chown(open_place / "theirs", NOBODY, NOBODY)
    remove_own(open_place / "theirs")
    assert (open_place / "theirs").exists()


@needs_root
def test_another_users_folder_is_refused_even_if_it_was_briefly_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That user can rename it back and forth."""
    folder = tmp_path / "cache"
    folder.mkdir()
    os.chown(folder, NOBODY, NOBODY)
    monkeypatch.setattr(os.path, "lexists", lambda _: False)
    with pytest.raises(PermissionError, match="belongs to user"):
        make_private(folder)
