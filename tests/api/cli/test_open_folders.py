"""State folders and storage that other users can get into: closed or refused when a server starts, and found by `keepstep doctor`."""

import os
import stat
from pathlib import Path

import pytest

from api.cli import doctor
from keepstep.client.errors import SettingsError
from orchestrator.settings import load_server_settings
from orchestrator.state_folder import prepare_state_dir
from orchestrator.storage.access import restrict_storage
from tests.users import NOBODY, needs_root


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def doctor_problem(check: str, state: Path, **settings: str) -> tuple[str, str | None] | None:
    """Return the detail and remedy of doctor's finding, or None if the check passed."""
    (finding,) = (finding for finding in doctor.examine_server(load_server_settings(state, **settings)) if finding.name == check)
    return None if finding.ok else (finding.detail, finding.remedy)


def make_folder(path: Path, permissions: int, *files: str) -> Path:
    path.mkdir()
    for name in files:
        (path / name).touch(mode=0o600)
    path.chmod(permissions)
    return path


def test_a_state_folder_is_made_private_and_so_is_an_empty_one(open_place: Path) -> None:
    for folder in (open_place / "new", make_folder(open_place / "empty", 0o755)):
        prepare_state_dir(folder)
        assert mode(folder) == 0o700


@pytest.mark.parametrize("permissions", [0o755, 0o750, 0o777])
def test_an_open_state_folder_with_files_in_it_is_refused_until_its_user_closes_it(open_place: Path, permissions: int) -> None:
    folder = make_folder(open_place / "state", permissions, "config.toml")
    with pytest.raises(SettingsError) as error:
        prepare_state_dir(folder)
    remedy = f"run `chmod 700 {folder}`, or choose another with --state-dir"
    assert str(error.value) == f"state folder {folder} can be entered by other users; {remedy}"
    assert doctor_problem("state folder", folder) == (f"{folder} can be entered by other users", remedy)
    folder.chmod(0o700)
    prepare_state_dir(folder)
    assert doctor_problem("state folder", folder) is None


@needs_root
def test_a_state_folder_of_another_user_is_refused_though_root_could_use_it(open_place: Path) -> None:
    folder = make_folder(open_place / "state", 0o700)
    os.chown(folder, NOBODY, NOBODY)
    with pytest.raises(SettingsError, match="belongs to user nobody; run KeepStep as that user, or choose another with --state-dir"):
        prepare_state_dir(folder)


@pytest.mark.parametrize("name", ["keepstep.db", "server.log", "config.toml"])
def test_doctor_finds_a_file_that_others_can_read(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    (tmp_path / name).chmod(0o640)
    detail, remedy = doctor_problem("state folder", tmp_path)
    assert detail == f"other users can read {tmp_path / name}"
    assert remedy.startswith(f"run `chmod 600 {tmp_path / name}`")


def test_what_a_server_had_in_an_open_storage_is_closed_when_it_starts(open_place: Path, tmp_path: Path) -> None:
    """The folder itself may hold the files of other people."""
    storage = make_folder(open_place / "data", 0o755)
    for name in ("jobs", "bundles", "photos"):
        make_folder(storage / name, 0o755)
    finding = doctor_problem("storage", tmp_path, storage=str(storage))
    assert finding == (f"every user of this machine can read {storage}/jobs", f"run `chmod o= {storage}/jobs`")
    restrict_storage(str(storage))
    assert [mode(storage / name) for name in (".", "jobs", "bundles", "photos")] == [0o755, 0o700, 0o700, 0o755]
    assert doctor_problem("storage", tmp_path, storage=str(storage)) is None


def test_a_storage_that_is_shared_with_a_group_stays_so(open_place: Path) -> None:
    storage = make_folder(open_place / "data", 0o2770)
    make_folder(storage / "jobs", 0o2775)
    restrict_storage(str(storage))
    assert (mode(storage), mode(storage / "jobs")) == (0o2770, 0o2770)


@pytest.mark.parametrize("permissions", [0o777, 0o1777])
def test_a_storage_where_everybody_can_write_is_refused(open_place: Path, tmp_path: Path, permissions: int) -> None:
    storage = make_folder(open_place / "scratch", permissions)
    with pytest.raises(SettingsError) as error:
        restrict_storage(str(storage))
    detail, remedy = str(error.value).removeprefix("storage: ").split("; ")
    assert detail == f"every user of this machine can write to {storage}, and so change the code of jobs"
    assert remedy == f"run `chmod o-w {storage}`, or set KEEPSTEP_STORAGE={storage}/keepstep, which KeepStep creates with private access"
    assert doctor_problem("storage", tmp_path, storage=str(storage)) == (detail, remedy)
    restrict_storage(str(storage / "keepstep"))


def test_doctor_finds_folders_that_others_can_replace(open_place: Path) -> None:
    state, storage = make_folder(open_place / "state", 0o700), make_folder(open_place / "storage", 0o700)
    open_place.chmod(0o777)
    for check, folder in (("state folder", state), ("storage", storage)):
        expected = f"every user of this machine can replace {folder}"
        assert doctor_problem(check, state, storage=str(storage)) == (expected, f"run `chmod +t {open_place}`")
    open_place.chmod(0o1777)
    assert doctor_problem("storage", state, storage=str(storage)) is None
