"""A job gets its commit, with its branch and its tags, and nothing else of the repository."""

import json
import os
import shutil
import subprocess
import zipfile
from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from keepstep.client.submission.bundle import pack_survey, survey_folder
from keepstep.client.submission.git_commit import COMMIT_RECORD
from orchestrator.storage.files import JobFileReader
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.users import needs_root
from workers.preparation.working_dir import prepare_working_dir, trust_repository

GIT_QUERIES = ["rev-parse HEAD", "rev-parse --abbrev-ref HEAD", "describe --tags", "describe --dirty", "tag --points-at HEAD", "log -1"]
Unpack = Callable[[Path], Path]


def git(folder: Path, line: str) -> str:
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *line.split()]
    return subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout


def pack(folder: Path) -> bytes:
    with pack_survey(survey_folder(folder)).file as file:
        return file.read()


def read_record(folder: Path) -> Any:
    return json.loads(survey_folder(folder).git_files[COMMIT_RECORD])


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Path:
    """Two commits with tags, a remote with a password, and a tracked file that is left out. "hush" marks what must not be uploaded."""
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    folder = tmp_path / "repository"
    (folder / "sub").mkdir(parents=True)
    git(folder, f"init -b feature/x --object-format={getattr(request, 'param', 'sha1')}")
    git(folder, "remote add origin https://ann:hush@example.com/x")
    git(folder, "commit --allow-empty -m hush")
    git(folder, "tag hush")
    for name, text in {"train.py": "", "sub/train.py": "", "hush.txt": "hush", ".keepstepignore": "*.txt"}.items():
        (folder / name).write_text(text)
    job_file(folder, working_dir=".")
    for line in ("add .", "commit -m second", "tag light", "tag -a v1.0 -m release"):
        git(folder, line)
    return folder


@pytest.fixture
def unpack(tmp_path: Path) -> Unpack:
    def make_working_dir(folder: Path) -> Path:
        (tmp_path / "code.zip").write_bytes(pack(folder))
        return prepare_working_dir(str(tmp_path / "job-x"), "job-x", str(tmp_path / "code.zip"))

    return make_working_dir


@pytest.mark.parametrize(
    ("repository", "before", "place"),
    [
        ("sha1", "status", "."),
        ("sha1", "status", "sub"),
        ("sha1", "checkout --detach", "."),
        ("sha1", "worktree add ../other", "../other"),
        ("sha256", "status", "."),
    ],
    indirect=["repository"],
)
def test_git_gives_the_same_answers_in_the_job_as_in_the_repository(repository: Path, unpack: Unpack, before: str, place: str) -> None:
    git(repository, before)
    work = unpack(repository / place)
    assert [git(work, line) for line in GIT_QUERIES] == [git(repository / place, line) for line in GIT_QUERIES]


@pytest.mark.parametrize(("edited", "changed"), [("new.txt", False), ("new.py", True), ("train.py", True)])
def test_a_change_is_recorded_and_git_still_answers(repository: Path, unpack: Unpack, edited: str, changed: bool) -> None:
    (repository / edited).write_text("edited")
    assert read_record(repository)["changed"] is changed
    assert git(unpack(repository), "diff HEAD") == ""


def test_nothing_else_of_the_repository_is_uploaded(repository: Path, unpack: Unpack) -> None:
    work = unpack(repository)
    assert git(work, "cat-file --batch-all-objects --batch-check=%(objecttype)").count("\n") == 3  # commit, tag, empty tree
    assert "hush" not in git(work, "cat-file --batch-all-objects --batch") + git(work, "config --list") + git(work, "show-ref")
    assert not (work / ".git/hooks").exists()
    assert git(work, "rev-list --count HEAD") == "1\n"


def test_a_copy_gives_the_same_bundle(repository: Path, tmp_path: Path) -> None:
    shutil.copytree(repository, tmp_path / "copy", copy_function=shutil.copy)
    git(tmp_path / "copy", "gc")
    assert pack(tmp_path / "copy") == pack(repository)


def test_without_a_commit_there_is_no_repository(repository: Path) -> None:
    git(repository, "checkout --orphan unborn")
    assert survey_folder(repository).git_files == {}


def test_without_git_there_is_no_repository(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    assert survey_folder(repository).git_files == {}


@pytest.mark.parametrize("name", ["plain", "with=sign"])
def test_a_filter_of_the_repository_does_not_run(repository: Path, name: str) -> None:
    with (repository / ".git/config").open("a") as config:
        config.write(f'[filter "{name}"]\nclean = touch ran\nrequired = true\n')
    (repository / ".git/info/attributes").write_text(f"* filter={name}")
    os.utime(repository / "job.yaml", (1, 1))
    assert bool(survey_folder(repository).git_files) == (name == "plain")
    assert not (repository / "ran").exists()


def test_the_git_folder_is_not_listed_among_a_jobs_files(repository: Path, unpack: Unpack) -> None:
    files = JobFileReader("job-x", str(unpack(repository / "sub").parent), ()).list_files_below()
    assert [file.path for file in files] == ["work/train.py"]


@needs_root
def test_git_accepts_storage_that_shows_another_owner(repository: Path, unpack: Unpack, monkeypatch: pytest.MonkeyPatch) -> None:
    work = unpack(repository)
    subprocess.run(["chown", "-R", "65534", work], check=True)
    for name, value in trust_repository(work, {}).items():
        monkeypatch.setenv(name, value)
    assert git(work, "describe") == "v1.0\n"


def test_a_job_and_its_retries_show_their_commit(server: Running, repository: Path) -> None:
    def run(*words: str) -> str:
        return keepstep(*words, "--state-dir", str(server.state_dir)).stdout

    first = {"commit": git(repository, "rev-parse HEAD").strip(), "branch": "feature/x", "changed": False}
    job = json.loads(run("submit", "-d", "--json", "-f", str(repository / "job.yaml")))
    assert job["git"] == first
    assert f"{first['commit']} on feature/x\n" in run("get", job["id"])
    with Visitor(server.address) as visitor:
        visitor.sign_in(server.http.headers["Authorization"].split()[1])
        assert job["git"]["commit"] in visitor.get(f"/jobs/{job['id']}/spec").text
    run("cancel", job["id"])
    server.control.reconciler.once()
    (repository / "train.py").write_text("fixed")
    assert json.loads(run("retry", "-d", "--json", job["id"]))["git"] == first
    assert json.loads(run("retry", "-d", "--json", job["id"], "--working-dir", str(repository)))["git"] == first | {"changed": True}


@pytest.mark.parametrize("invalid_fields", [{}, {"commit": "HEAD"}, {"branch": "\x1b[2J"}, {"branch": "a" * 10_000}, {"changed": []}])
def test_the_server_keeps_only_a_valid_record(server: Running, invalid_fields: dict[str, Any]) -> None:
    record = {"commit": "a" * 40, "branch": None, "changed": False} | invalid_fields
    code = BytesIO()
    with zipfile.ZipFile(code, "w") as archive:
        archive.writestr(COMMIT_RECORD, json.dumps(record))
    job = server.http.post("/api/v1/jobs", files={"spec": json.dumps(server.spec()).encode(), "code": code.getvalue()}).json()
    assert job["git"] == (None if invalid_fields else record)
