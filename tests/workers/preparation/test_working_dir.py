"""The working directory: it appears whole or not at all, once, and keeps what scripts write into it."""

import os
import stat
import subprocess
import sys
import zipfile
from collections.abc import Callable
from pathlib import Path

import fsspec
import pytest

from tests.users import needs_root
from workers.preparation import working_dir
from workers.preparation.context import CannotPrepare, UnusableJob
from workers.preparation.scripts import explain_line_ends
from workers.preparation.working_dir import prepare_working_dir, saved_folder
from workers.storage.folders import local_path


@pytest.fixture
def storage(tmp_path: Path) -> Path:
    return tmp_path / "jobs" / "job-x"


def bundle(path: Path, files: dict[str, str], modes: dict[str, int] | None = None) -> str:
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as out:
        for name, text in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (modes or {}).get(name, 0o644) << 16
            out.writestr(entry, text)
    return str(path)


@pytest.fixture
def code(tmp_path: Path) -> str:
    return bundle(tmp_path / "code.zip", {"train.py": "print(1)\n", "lib/a.py": "A = 1\n", "run.sh": "#!/bin/sh\n"}, {"run.sh": 0o755})


def tree(folder: Path) -> list[str]:
    return sorted(str(p.relative_to(folder)) for p in folder.rglob("*") if p.is_file())


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("/a/b", Path("/a/b")),
        ("rel/x", Path("rel/x")),
        ("file:///a/b", Path("/a/b")),
        ("local:///a/b", Path("/a/b")),
        ("file:///a/my%20jobs", Path("/a/my%20jobs")),
        ("s3://bucket/x", None),
        ("memory://x", None),
    ],
)
def test_only_the_url_of_a_disk_has_a_local_path(url: str, path: Path | None) -> None:
    assert local_path(url) == path


def test_the_code_is_unpacked_in_the_jobs_folder_with_its_modes(storage: Path, code: str) -> None:
    work = prepare_working_dir(str(storage), "job-x", code)
    assert (work, saved_folder(work)) == (storage / "work", storage / "saved")
    assert tree(work) == ["lib/a.py", "run.sh", "train.py"]
    assert (work / "train.py").read_text() == "print(1)\n"
    assert [stat.S_IMODE((work / name).stat().st_mode) & 0o111 for name in ("run.sh", "train.py")] == [0o111, 0]
    assert sorted(p.name for p in storage.iterdir()) == [".unpacked", "saved", "work"]


@pytest.mark.parametrize("command", ["./train.sh", "bash train.sh", "./train.py"])
@pytest.mark.parametrize("mode", [0, 0o644])
def test_a_script_from_windows_runs(storage: Path, tmp_path: Path, command: str, mode: int) -> None:
    files = {
        "train.sh": "\ufeff#!/bin/bash\r\nset -eo pipefail\r\n. ./settings.sh; . ./.env; . ./vars\r\necho $WORD$FIRST$SECOND\r\n",
        "settings.sh": "WORD=tra\r\n",
        ".env": "FIRST=in\r\n",
        "vars": "export SECOND=ed\r\n",
        "train.py": f"#!{sys.executable}\r\nprint('trained')\r\n",
    }
    work = prepare_working_dir(str(storage), "job-x", bundle(tmp_path / "code.zip", files, dict.fromkeys(files, mode)))
    assert subprocess.check_output(command.split(), cwd=work) == b"trained\n"


def test_the_line_ends_of_a_script_outside_the_code_are_named(tmp_path: Path) -> None:
    (script := tmp_path / "train").write_bytes(b"#!/bin/sh\r\n")
    for command in ([str(script)], ["bash", str(script)]):
        assert "dos2unix" in str(explain_line_ends(command, tmp_path / "work"))
    assert explain_line_ends(["python", str(script)], tmp_path / "work") is None


def test_data_and_env_files_keep_their_line_ends(storage: Path, tmp_path: Path) -> None:
    files = {"a.csv": "1\r\n", "a.gff": "#!genome-build 1\r\n", "install.sh": "#!/bin/sh\r\n\0\r\n"}
    work = prepare_working_dir(str(storage), "job-x", bundle(tmp_path / "code.zip", files))
    assert {name: (work / name).read_bytes().decode() for name in files} == files


def test_a_later_node_or_attempt_keeps_what_a_script_wrote(storage: Path, code: str) -> None:
    """Another node, or a later attempt."""
    work = prepare_working_dir(str(storage), "job-x", code)
    (work / "output.txt").write_text("mine")
    (work / "train.py").write_text("print(2)\n")
    (saved_folder(work) / "model").write_text("weights")
    assert prepare_working_dir(str(storage), "job-x", code) == work
    assert (work / "output.txt").read_text() == "mine"
    assert (work / "train.py").read_text() == "print(2)\n"
    assert (storage / "saved" / "model").read_text() == "weights"


def test_the_node_that_is_second_takes_the_directory_of_the_first(storage: Path, code: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both found none and unpacked; only one rename can win."""
    unpack = working_dir.unpack_bundle

    def another_is_faster(url: str, into: Path) -> None:
        unpack(url, into)
        (storage / "work").mkdir()
        (storage / "work" / "output.txt").write_text("of the first node")

    monkeypatch.setattr(working_dir, "unpack_bundle", another_is_faster)
    work = prepare_working_dir(str(storage), "job-x", code)
    assert tree(work) == ["output.txt"]
    assert sorted(p.name for p in storage.iterdir()) == [".unpacked", "saved", "work"]


@pytest.mark.parametrize("name", ["keepstep/__init__.py", "keepstep.py", "keepstep/deep/x.txt"])
def test_code_that_hides_our_package_is_refused(storage: Path, tmp_path: Path, name: str) -> None:
    with pytest.raises(UnusableJob, match="would hide the package that scripts import; rename it"):
        prepare_working_dir(str(storage), "job-x", bundle(tmp_path / "code.zip", {"train.py": "", name: ""}))


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        pytest.param(lambda zipped: zipped.write_bytes(b"not a zip"), UnusableJob, id="no zip"),
        pytest.param(lambda zipped: zipped.write_bytes(zipped.read_bytes().replace(b"A = 1", b"A = 2")), UnusableJob, id="a changed byte"),
        pytest.param(Path.unlink, CannotPrepare, id="gone"),
    ],
)
def test_a_bad_bundle_leaves_nothing_behind(storage: Path, code: str, damage: Callable[[Path], object], error: type[Exception]) -> None:
    damage(Path(code))
    with pytest.raises(CannotPrepare) as caught:
        prepare_working_dir(str(storage), "job-x", code)
    assert caught.type is error
    assert list(storage.iterdir()) == []


def test_a_file_in_place_of_the_storage_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(CannotPrepare, match=r"checkpoint\.storage: the job cannot write") as caught:
        prepare_working_dir(str(tmp_path / "file" / "job-x"), "job-x", None)
    assert not isinstance(caught.value, UnusableJob)


def test_entries_stay_below_the_directory(storage: Path, tmp_path: Path) -> None:
    work = prepare_working_dir(str(storage), "job-x", bundle(tmp_path / "code.zip", {"../../escaped.py": "", "/abs.py": ""}))
    assert tree(work) == ["abs.py", "escaped.py"]
    assert not (tmp_path / "escaped.py").exists()


def test_with_an_object_store_the_working_directory_is_on_the_node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: str) -> None:
    """The bundle comes through fsspec there."""

    monkeypatch.setattr(working_dir, "USERS_TMP", tmp_path / "keepstep-0")
    with fsspec.open("memory://bundles/code.zip", "wb") as remote:
        remote.write(Path(code).read_bytes())
    work = prepare_working_dir("memory://jobs/job-x", "job-x", "memory://bundles/code.zip")
    assert work == tmp_path / "keepstep-0" / "job-x" / "work"
    assert (tmp_path / "keepstep-0").stat().st_mode & 0o777 == 0o700
    assert tree(work) == ["lib/a.py", "run.sh", "train.py"]


@needs_root
def test_a_folder_that_another_user_has_planted_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    (planted := tmp_path / "job-aaaaaaaaaaaa" / "work").mkdir(parents=True)
    os.chown(planted.parent, 1, 1)
    with pytest.raises(UnusableJob, match="all users can write"):
        working_dir.prepare_working_dir(str(planted.parent), planted.parent.name, None)
