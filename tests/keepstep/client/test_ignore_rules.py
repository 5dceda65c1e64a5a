"""Git chooses the files to upload, and .keepstepignore amends its choice."""

import os
import subprocess
from pathlib import Path

import pytest

from keepstep.client import BadInput
from keepstep.client.submission.bundle import survey_folder


def git(folder: Path, *words: str) -> None:
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *words], cwd=folder, check=True, capture_output=True)


def create(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("x")


def uploaded(folder: Path) -> list[str]:
    return [file.name for file in survey_folder(folder).files if not file.name.endswith(("ignore", ".gitmodules"))]


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    git(tmp_path, "init")
    (tmp_path / ".gitignore").write_text(".env\nlog*\ndata/\n")
    return tmp_path


@pytest.fixture(params=["with git", "without git"])
def project(repository: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    if request.param == "without git":
        monkeypatch.setenv("PATH", "/nowhere")
    return repository


def test_tracked_files_go_although_a_rule_matches(repository: Path) -> None:
    create(repository, "kit/logbook.py", "kit/data/rows.py")
    git(repository, "add", "--force", "kit")
    create(repository, "kit/data/raw.bin", "kit/new.py")
    assert uploaded(repository / "kit") == ["data/rows.py", "logbook.py", "new.py"]


def test_a_deleted_tracked_file_is_skipped(repository: Path) -> None:
    create(repository, "old.py", "train.py")
    git(repository, "add", ".")
    (repository / "old.py").unlink()
    assert uploaded(repository) == ["train.py"]


@pytest.mark.parametrize("rule", ["scratch/", "scratch/job/*", "*"])
def test_an_ignored_job_folder_goes_without_its_secrets(project: Path, rule: str) -> None:
    create(project, "scratch/job/.env", "scratch/job/key", "scratch/job/train.py")
    (project / ".git/info/exclude").write_text("key\n")
    (project / ".gitignore").write_text(f".env\n{rule}\n")
    assert uploaded(project / "scratch/job") == ["train.py"]


@pytest.mark.parametrize("is_submodule", [True, False])
def test_an_inner_repository_chooses_its_own_files(repository: Path, is_submodule: bool) -> None:
    inner = repository / "lib"
    create(inner, "logbook.py")
    git(inner, "init")
    git(inner, "add", ".")
    git(inner, "commit", "-m", "first")
    (inner / ".git/info/exclude").write_text("key\n")
    if is_submodule:
        git(repository, "submodule", "add", "./lib", "lib")
        git(repository, "submodule", "absorbgitdirs")
    create(inner, "key", ".env", "new.py")
    assert uploaded(repository) == ["lib/logbook.py", "lib/new.py"]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("", ["src/a.py"]),
        ("a.py", []),
        ("!.env", ["src/.env", "src/a.py"]),
        ("!data/deep/c.bin", ["data/deep/c.bin", "src/a.py"]),
        ("!/data/*.bin", ["data/b.bin", "src/a.py"]),
        ("!data/**", ["data/b.bin", "data/deep/c.bin", "src/a.py"]),
        ("/*\n!/src/", ["src/a.py"]),
        ("*\n!src/\n!src/**", ["src/a.py"]),
        ("!**/*.bin", ["data/b.bin", "data/deep/c.bin", "src/a.py"]),
        ("!.git/config", ["src/a.py"]),
    ],
)
def test_keepstepignore_amends_the_choice(project: Path, lines: str, expected: list[str]) -> None:
    create(project, "src/a.py", "src/.env", "data/b.bin", "data/deep/c.bin")
    (project / ".keepstepignore").write_text(lines)
    assert uploaded(project) == expected


def test_links_bring_no_ignored_files(project: Path) -> None:
    create(project, "src/a.py", "src/.env", "data/b.bin")
    for name, target in {"alias": "src", "settings": "src/.env", "rows": "data"}.items():
        (project / name).symlink_to(target)
    assert uploaded(project) == ["alias/a.py", "src/a.py"]


def test_git_chooses_behind_a_link_that_leaves_the_folder(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create(repository, "job/train.py", "lib/logbook.py", "lib/.env")
    git(repository, "add", "--force", "lib/logbook.py")
    (repository / "job/lib").symlink_to("../lib")
    monkeypatch.setenv("KEEPSTEP_LINK_TARGETS", str(repository / "lib"))
    assert uploaded(repository / "job") == ["lib/logbook.py", "train.py"]


def test_a_line_that_git_skips_is_no_error(project: Path) -> None:
    create(project, ".env", "train.py")
    (project / ".gitignore").write_bytes(b"# caf\xe9\nbuild\\\n[z-a]\n.env\n")
    assert uploaded(project) == ["train.py"]


def test_a_refusal_of_git_stops_the_upload(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GIT_TEST_ASSUME_DIFFERENT_OWNER", "1")
    with pytest.raises(BadInput, match=r"safe\.directory"):
        survey_folder(repository)


def test_a_repository_cannot_make_git_run_a_program(repository: Path) -> None:
    git(repository, "add", ".")
    git(repository, "config", "core.fsmonitor", "touch ran")
    survey_folder(repository)
    assert not (repository / "ran").exists()


def test_the_runs_of_launch_are_never_uploaded(project: Path) -> None:
    create(project, "train.py", ".keepstep/train/launches/1/token", "other/.keepstep/train/launches/1/token")
    (project / ".keepstepignore").write_text("!.keepstep/**\n!**/token\n")
    assert uploaded(project) == ["train.py"]
    assert survey_folder(project).folders == ("other/",)
