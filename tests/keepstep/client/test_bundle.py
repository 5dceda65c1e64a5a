"""Which files of a working directory go into a bundle, and which folders are refused before the upload."""

import os
import socket
import subprocess
import zipfile
from pathlib import Path

import pytest

from keepstep.client import BadInput
from keepstep.client.submission.bundle import PackedBundle, check_bundle_limits, pack_survey, survey_folder
from orchestrator.storage.bundles import check_bundle
from workers.preparation.working_dir import prepare_working_dir


def pack_folder(folder: Path) -> PackedBundle:
    return pack_survey(check_bundle_limits(survey_folder(folder)))


def write_files(folder: Path, **files: str) -> None:
    """In a name, ``__`` stands for a slash and ``_DOT_`` for a dot."""
    for name, text in files.items():
        path = folder / name.replace("__", "/").replace("_DOT_", ".")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def write_zip(packed: PackedBundle, folder: Path) -> Path:
    path = folder / "packed.zip"
    path.write_bytes(packed.file.read())
    return path


def packed_names(folder: Path) -> list[str]:
    with pack_folder(folder).file as file, zipfile.ZipFile(file) as archive:
        return archive.namelist()


def test_same_files_give_the_same_bundle_and_the_server_takes_it(tmp_path: Path) -> None:
    code = tmp_path / "code"
    write_files(code, train_DOT_py="print(1)", lib__model_DOT_py="x = 1", data__empty="")
    (code / "run.sh").write_text("#!/bin/sh\n")
    (code / "run.sh").chmod(0o755)
    first = pack_folder(code)
    os.utime(code / "train.py", (1, 1))
    second = pack_folder(code)
    assert first.sha256 == second.sha256
    with zipfile.ZipFile(second.file) as archive:
        assert archive.getinfo("run.sh").external_attr >> 16 & 0o777 == 0o755
        assert archive.getinfo("train.py").external_attr >> 16 & 0o777 == 0o644
    assert check_bundle(write_zip(first, tmp_path)).sha256 == first.sha256


def test_folders_exist_though_nothing_of_them_is_uploaded(tmp_path: Path) -> None:
    code = tmp_path / "code"
    write_files(
        code, _DOT_gitignore="*.pt\nruns/\nkeepstep/\n", train_DOT_py="x", Out__a_DOT_pt="", out__b_DOT_pt="", runs__1__logs__a="",
        deep__er__c_DOT_pt="", keepstep__x="", lib__model_DOT_py="",
    )  # fmt: skip
    for folder in ("empty/below", "__pycache__", "lib/__pycache__"):
        (code / folder).mkdir(parents=True)
    (code / "a\\b\n").mkdir()
    first = pack_folder(code)
    work = prepare_working_dir(str(tmp_path / "job"), "job", str(check_bundle(write_zip(first, tmp_path)).path))
    assert sorted(str(path.relative_to(work)) for path in work.rglob("*")) == [
        ".gitignore", "Out", "deep", "deep/er", "empty", "empty/below", "lib", "lib/model.py", "out", "runs", "runs/1",
        "runs/1/logs", "train.py",
    ]  # fmt: skip
    write_files(code, out__other_DOT_pt="new", runs__1__log="new")
    assert pack_folder(code).sha256 == first.sha256, "what is left out does not change the bundle"


@pytest.mark.parametrize(("target", "packed"), [("../private", "link/key"), ("../private/key", "link")])
def test_a_link_that_leaves_the_folder_needs_consent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, packed: str) -> None:
    write_files(tmp_path, code__train="1", private__key="2")
    (tmp_path / "code/link").symlink_to(target)
    with pytest.raises(BadInput, match=r"working_dir: link is a link to .*private.* KEEPSTEP_LINK_TARGETS="):
        pack_folder(tmp_path / "code")
    monkeypatch.setenv("KEEPSTEP_LINK_TARGETS", f"/nowhere:{tmp_path / 'private'}")
    assert packed_names(tmp_path / "code") == [packed, "train"]


def test_links_inside_are_followed_and_loops_are_refused(tmp_path: Path) -> None:
    write_files(tmp_path, real__a="1")
    (tmp_path / "alias").symlink_to("real")
    assert packed_names(tmp_path) == ["alias/a", "real/a"]
    (tmp_path / "real" / "up").symlink_to("..")
    with pytest.raises(BadInput, match=r"alias/up is a link to a folder above it|real/up is a link to a folder above it"):
        pack_folder(tmp_path)
    (tmp_path / ".keepstepignore").write_text("up\n")
    assert "real/a" in packed_names(tmp_path)
    (tmp_path / "round").symlink_to("round")
    with pytest.raises(BadInput, match="round cannot be read"):
        pack_folder(tmp_path)
    (tmp_path / ".keepstepignore").write_text("up\nround\n")
    assert "real/a" in packed_names(tmp_path)


def test_special_and_unreadable_files_are_named(tmp_path: Path) -> None:
    server = socket.socket(socket.AF_UNIX)
    server.bind(str(tmp_path / "sock"))
    with pytest.raises(BadInput, match="sock is a socket, pipe or device"):
        pack_folder(tmp_path)
    server.close()
    (tmp_path / "sock").unlink()
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(BadInput, match="pipe is a socket, pipe or device"):
        pack_folder(tmp_path)
    (tmp_path / "pipe").unlink()
    (tmp_path / "gone").symlink_to("nowhere")
    with pytest.raises(BadInput, match="gone is a broken link"):
        pack_folder(tmp_path)


@pytest.mark.parametrize("later", ["x", "xxxxx"], ids=["shrinks", "grows"])
def test_a_file_that_changes_while_it_is_packed_is_refused(tmp_path: Path, later: str) -> None:
    write_files(tmp_path, live="xxx")
    survey = survey_folder(tmp_path)
    write_files(tmp_path, live=later)
    with pytest.raises(BadInput, match="live changed while it was packed"):
        pack_survey(survey)


def test_a_folder_that_is_too_big_is_refused_with_its_largest_files(tmp_path: Path) -> None:
    write_files(tmp_path, train_DOT_py="x")
    with (tmp_path / "checkpoint.bin").open("wb") as file:
        file.truncate(2 * 1024**3)  # sparse: must be refused without being read
    with pytest.raises(BadInput, match=r"2048.0 MiB in 2 files; the limit is 1024.0 MiB. Largest: checkpoint.bin 2048.0 MiB, train.py"):
        pack_folder(tmp_path)


@pytest.mark.parametrize("name", ["keepstep.py", "keepstep/__init__.py"])
def test_code_that_would_hide_the_keepstep_package_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("")
    with pytest.raises(BadInput, match="would hide the package that scripts import; rename it"):
        pack_folder(tmp_path)


@pytest.fixture
def experiments(tmp_path: Path) -> Path:
    """A subfolder of a repository."""
    write_files(tmp_path, common__rates_DOT_py="", configs__base_DOT_json="", datasets__rows_DOT_csv="", utils_DOT_py="")
    write_files(tmp_path, experiments__utils_DOT_py="", keepstep__run_DOT_py="")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    return tmp_path / "experiments"


def test_what_the_code_uses_above_its_folder_is_named(experiments: Path) -> None:
    (experiments / "train.py").write_text("from common.rates import scaled\nopen('../configs/base.json')")
    ((remedy, paths),) = survey_folder(experiments).left_out.items()
    assert paths == ["../common", "../configs"]
    assert "`working_dir: ..`" in remedy
    assert "`cd experiments &&`" in remedy


def test_a_subfolder_that_needs_nothing_above_gets_no_remark(experiments: Path) -> None:
    (experiments / "train.py").write_text("import datasets\nimport keepstep\nimport utils\nopen('../absent', 'w')")
    assert survey_folder(experiments).left_out == {}
