"""What a restarted script overwrites stays available, and nothing else is kept."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from orchestrator.services.jobs.results.files import JobFileReader
from workers.files.external_paths import find_named_places
from workers.files.overwrites import QUICK_BYTES, OverwriteGuard
from workers.files.script_files import GB, UNPACKED, ScriptFiles


def tick() -> None:
    pass


class Job:
    def __init__(self, home: Path) -> None:
        self.home, self.work, self.said = home, home / "work", list[str]()
        self.work.mkdir(parents=True)
        self.files = ScriptFiles(home, reaches_outside=True)

    def write(self, **texts: str) -> None:
        for name, text in texts.items():
            (self.work / name).write_text(text)

    def guard(self, generation: int, keep_gb: float = 1) -> OverwriteGuard:
        return OverwriteGuard(self.files, generation, keep_gb, lambda text, _: self.said.append(text))

    def restart(self, generation: int, *command: str, keep_gb: float = 1) -> OverwriteGuard:
        guard = self.guard(generation, keep_gb)
        guard.hold_copies(find_named_places(self.files, command), tick)
        return guard

    def kept(self) -> dict[str, str]:
        listed = JobFileReader("job", str(self.home), ()).list_files_below("kept")
        return {file.path.removeprefix("kept/before-generation-"): (self.home / file.path).read_text() for file in listed}


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path / "home")


def test_only_files_that_lose_bytes_are_kept(job: Job) -> None:
    job.write(best="good", log="1\n", same="x", untouched="y", deleted="z")
    os.mkfifo(job.work / "pipe")
    (job.work / "link").symlink_to("/etc/passwd")
    guard = job.restart(1)
    job.write(best="worse", log="1\n2\n", same="x")
    for name in ("deleted", "link", "pipe"):
        (job.work / name).unlink()
    guard.release(tick)
    assert job.kept() == {"1/work/best": "good", "1/work/deleted": "z"}
    assert os.listdir(job.home / "held") == []
    assert "kept/before-generation-1/work/best" in job.said[0]


def test_the_code_is_not_copied(job: Job) -> None:
    job.write(code="pass")
    (job.home / UNPACKED).touch()
    assert not job.restart(1).has_copies


def test_later_restarts_name_the_limit_and_keep_the_first_copy(job: Job) -> None:
    job.write(best="good")
    for generation, text in enumerate(("bad", "worse", "the worst"), start=1):
        guard = job.restart(generation, keep_gb=8 / GB)  # the agent before it has died
        job.write(best=text)
    guard.release(tick)
    assert job.kept() == {"1/work/best": "good", "2/work/best": "bad"}
    assert "overwrites them: work/best. Copies are limited to 2000 files, restart.keep_gb" in job.said[-1]


def test_a_replaced_agent_cannot_remove_the_copies_that_its_successor_reuses(job: Job) -> None:
    job.write(best="good")
    old = job.restart(1)
    inode = (job.home / "held/1/work/best").stat().st_ino
    new = job.restart(2)
    old.release(tick)
    job.write(best="bad")
    new.keep_overwritten(tick)
    assert (job.home / "kept/before-generation-2/work/best").stat().st_ino == inode


def test_a_replaced_agent_that_begins_late_leaves_the_copies_of_its_successor_alone(job: Job) -> None:
    job.write(best="good")
    new = job.restart(2)
    job.restart(1).release(tick)
    job.write(best="bad")
    new.keep_overwritten(tick)
    assert job.kept() == {"2/work/best": "good"}


def test_ranks_may_start_before_large_copies_and_a_lost_race_is_reported(job: Job) -> None:
    job.write(log="old rows", large="x")
    os.truncate(job.work / "large", QUICK_BYTES)
    guard = job.guard(1)
    guard.hold_copies((), tick, before_slow_copy=lambda: job.write(log="new", large="new"))
    guard.release(tick)
    assert job.kept() == {"1/work/log": "old rows"}
    assert job.said[0].endswith("changed first or are private: work/large")


@pytest.mark.parametrize("in_container", [False, True])
def test_a_folder_that_the_command_names_is_guarded_too(job: Job, tmp_path: Path, in_container: bool) -> None:
    job.files = ScriptFiles(job.home, reaches_outside=not in_container)
    paths = [tmp_path / name for name in ("run/best", "run/.token", "run/job-aaaaaaaaaaaa/best", "other/best")]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_text("good")
    guard = job.restart(1, f"--out={tmp_path}/run", "/")
    for path in paths:
        path.write_text("bad")
    guard.release(tick)
    assert job.kept() == ({} if in_container else {f"1/outside{paths[0]}": "good"})


def test_a_hidden_place_is_not_copied_even_if_the_job_names_it(job: Job, tmp_path: Path) -> None:
    token = tmp_path / ".login/token"
    token.parent.mkdir()
    token.write_text("secret")
    assert not job.restart(1, str(token), str(token.parent)).has_copies


def test_a_private_file_outside_is_named_but_not_copied(job: Job, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("first")
    token.chmod(0o600)
    guard = job.restart(1, f"--token-file={token}")
    token.write_text("second")
    guard.release(tick)
    assert job.kept() == {}
    assert job.said[0].endswith(f"are private: {token}")


def test_a_place_is_found_through_a_script_and_its_config(job: Job, tmp_path: Path) -> None:
    (tmp_path / "runs").mkdir()
    os.mkfifo(job.work / "pipe")
    job.write(start="python fit --config=settings <pipe >/dev/null # start", settings=f'out: "{tmp_path}/runs/${{name}}"')
    assert f"KEEPSTEP_CHECKPOINT_DIR, {tmp_path}/runs. Save in" in job.restart(1, "./start").describe_reach()


def test_a_place_with_too_many_files_is_not_promised(job: Job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.files.overwrites.MAX_SEARCHED_OUTSIDE", 0)
    (tmp_path / "data").touch()
    assert "KEEPSTEP_CHECKPOINT_DIR. Save in" in job.restart(1, f"{tmp_path}/data").describe_reach()


def test_a_file_outside_that_changes_before_it_is_found_is_reported(job: Job, tmp_path: Path) -> None:
    guard, log = job.guard(1), tmp_path / "log"
    log.write_text("new")
    os.utime(log, (later := log.stat().st_mtime + 1, later))
    guard.hold_copies([f"outside{log}"], tick)
    assert job.said[0].endswith(f"changed first or are private: {log}")
