"""``restart.resume`` starts a script from its newest whole checkpoint."""

from __future__ import annotations

import io
import os
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError
from safetensors.numpy import save

from keepstep.command.command_line import add_arguments, split_command
from keepstep.common.file_formats import is_complete_file
from orchestrator.core.spec.job_spec import JobSpec
from workers.files.checkpoint_watch import FOLDER_SETTLES_S, STALE_S, CheckpointWatch
from workers.files.open_files import OpenFileLists
from workers.files.script_checkpoints import ResumeChoice, ScriptCheckpoints
from workers.files.script_files import UNPACKED, ScriptFiles
from workers.files.tree import Changed


def tick() -> None:
    pass


def zipped(text: str) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo("data.pkl"), text)
    return buffer.getvalue()


ZIP = zipped("weights")


class Script:
    def __init__(self, home: Path, when: str, keep_gb: float = 1, reaches_outside: bool = True) -> None:
        self.work, self.said, self.now = home / "work", list[str](), 1000
        self.work.mkdir(parents=True)
        self.open = lambda: ScriptCheckpoints(ScriptFiles(home, reaches_outside), when, lambda text, _: self.said.append(text))
        self.watch = CheckpointWatch(self.open(), ResumeChoice(), keep_gb)

    def save(self, files: dict[str, bytes]) -> None:
        self.now += 10
        for name, data in files.items():
            self.now += 1
            (self.work / name).parent.mkdir(parents=True, exist_ok=True)
            (self.work / name).write_bytes(data)
            os.utime(self.work / name, (self.now, self.now))

    def look(self, *busy: str) -> None:
        self.watch.check_newest_save(self.now, lambda: [(self.work / name).stat().st_ino for name in busy], tick)

    def restart(self) -> str | None:
        own = self.open()
        chosen = own.prepare(1, None, tick).checkpoint
        return own.format_path(chosen) if chosen else None


@pytest.mark.parametrize(
    ("name", "data"), [("a.pt", ZIP), ("a.safetensors", save({"w": np.ones(9)})), ("a.json", b'{"step": 12}')], ids=range(3)
)
def test_a_known_format_shows_every_cut(name: str, data: bytes) -> None:
    assert is_complete_file(io.BytesIO(data), name)
    assert {is_complete_file(io.BytesIO(data[:size]), name) for size in range(4, len(data))} == {False}


@pytest.mark.parametrize(
    ("files", "chosen", "said"),
    [
        ({}, None, ""),
        ({"e9": ZIP, "e1": ZIP, ".e2": ZIP}, "e1", ""),
        ({"e1": ZIP, "e2": ZIP[:-1], "e3": b""}, "e1", "cut short"),
        ({"e1": ZIP[:20]}, None, "cut short"),
        ({"e1/model": ZIP, "e1/log.json": b'{"loss": 2},\n{"loss": 1},\n'}, "e1", ""),
        ({"e1": ZIP, "e2": zipped("")}, "e2", ""),
        ({"e1": b"abcd", "e2": b"abc", "e3": b"ab"}, "e2", "shorter than the one before"),
        ({"e1/model": ZIP, "e1/adam": ZIP, "e2/model": ZIP}, "e1", "only 1 of the 2 files"),
        ({"e1/model": ZIP, "e1/adam": ZIP, "e2/model": ZIP, "e2/adam": ZIP[:50]}, "e1", "adam is cut short"),
        ({"e1/model": ZIP, "e1/done": b"", "e2/model": ZIP, "e2/done": b""}, "e2", ""),
    ],
)
def test_the_newest_whole_one_is_chosen(tmp_path: Path, files: dict[str, bytes], chosen: str | None, said: str) -> None:
    script = Script(tmp_path, "*")
    script.save(files)
    assert script.restart() == script.restart() == chosen
    assert said in script.said[-1] if said else not script.said
    assert all((script.work / name).exists() or (tmp_path / "kept/torn/work" / name).exists() for name in files)


def test_checkpoints_in_the_code_are_ordered_by_number(tmp_path: Path) -> None:
    script = Script(tmp_path, "e*")
    script.save({"e10": ZIP, "e9": ZIP})
    (tmp_path / UNPACKED).touch()
    assert script.restart() == "e10"


@pytest.mark.parametrize(
    ("when", "path"),
    [("./out/**/last", "out/a/b/last"), ("$KEEPSTEP_CHECKPOINT_DIR/last", "{}/home/saved/last"), ("{}/disk/l*", "{}/disk/last")],
)
def test_a_file_that_was_torn_in_place_is_put_back(tmp_path: Path, when: str, path: str) -> None:
    script, path = Script(tmp_path / "home", when.format(tmp_path)), path.format(tmp_path)
    for data in (zipped("older"), ZIP, ZIP[:30]):
        script.save({path: data})
        script.look()
    for _ in range(2):
        assert script.restart() == path
        assert (script.work / path).read_bytes() == ZIP
        script.save({path: b""})


def test_the_backup_of_a_deleted_checkpoint_stays_available(tmp_path: Path) -> None:
    script = Script(tmp_path, "last.pt")
    script.save({"last.pt": ZIP})
    script.look()
    (script.work / "last.pt").unlink()
    script.look()
    script.now += int(FOLDER_SETTLES_S)
    script.look()
    assert script.restart() is None
    assert (tmp_path / "kept/deleted/work/last.pt").read_bytes() == ZIP
    assert "deleted its checkpoint last.pt" in script.said[-1]


def test_an_open_file_never_replaces_the_backup(tmp_path: Path) -> None:
    script = Script(tmp_path, "last")
    script.save({"last": b"whole"})
    script.look()
    script.save({"last": b"the first half"})
    script.look("last")
    (script.work / "last").unlink()
    assert script.restart() == "last"
    assert (script.work / "last").read_bytes() == b"whole"


@pytest.mark.parametrize("unseen_saves", [0, 1])
def test_a_folder_with_files_of_two_saves_is_put_back(tmp_path: Path, unseen_saves: int) -> None:
    script = Script(tmp_path, "last")
    script.save({"last/config": b"once"})
    for data in (zipped("older"), ZIP):
        script.save({"last/model": data, "last/adam": data})
        script.look()
    for _ in range(unseen_saves):
        script.save({"last/model": ZIP, "last/adam": ZIP})
    script.save({"last/model": zipped("newer")})
    script.look()
    assert script.restart() == "last"
    assert (script.work / "last/model").read_bytes() == ZIP
    assert "last/adam is still from an earlier save" in script.said[0]


def test_a_smaller_checkpoint_counts_once_the_script_has_gone_on(tmp_path: Path) -> None:
    script = Script(tmp_path, "e*")
    script.save({"e1/model": ZIP, "e1/notes": ZIP, "e2/model": ZIP})
    for _ in range(3):
        script.look()
        script.now += int(FOLDER_SETTLES_S)
    assert script.restart() == "e2"
    assert script.open().record.backup is None, "it has one to fall back on"


def test_an_empty_folder_of_the_code_stays_for_the_first_save(tmp_path: Path) -> None:
    script = Script(tmp_path, "out")
    script.save({"out/.gitkeep": b""})
    (tmp_path / UNPACKED).touch()
    assert script.restart() is None
    assert (script.work / "out").is_dir()


def test_checkpoints_of_an_earlier_run_are_neither_blamed_nor_moved(tmp_path: Path) -> None:
    script = Script(tmp_path / "home", f"{tmp_path}/disk/e*")
    script.save({f"{tmp_path}/disk/{name}": ZIP for name in ("e1/model", "e1/notes", "e2/model")})
    for generation in range(2):
        assert not script.open().prepare(generation, None, tick).is_doubtful
    assert sorted(os.listdir(tmp_path / "disk")) == ["e1", "e2"]


def test_an_error_at_the_first_start_cannot_cost_an_earlier_run_its_checkpoint(tmp_path: Path) -> None:
    script = Script(tmp_path / "home", f"{tmp_path}/last")
    script.save({f"{tmp_path}/last/model": ZIP})
    assert not any(script.open().prepare(generation, None, tick).is_doubtful for generation in range(2))


def test_a_slow_save_does_not_replace_the_backup_halfway(tmp_path: Path) -> None:
    script = Script(tmp_path, "last")
    script.save({f"last/{shard}": ZIP for shard in "abc"})
    script.look()
    for shard in "abc":
        (script.work / "last" / shard).unlink()
    for shard in "ab":
        script.save({f"last/{shard}": zipped("newer")})
        script.look()
        script.now += int(FOLDER_SETTLES_S) - 1
    assert script.restart() == "last"
    assert [path.read_bytes() for path in (script.work / "last").iterdir()] == [ZIP] * 3


def test_the_only_checkpoint_is_never_blamed(tmp_path: Path) -> None:
    script = Script(tmp_path, "e*")
    script.save({"e1/model": b"weights"})
    script.look()
    (only,) = script.open().list_all(tick)
    assert script.open().prepare(1, only.fingerprint, tick) == ResumeChoice(only)


@pytest.mark.parametrize("has_saved", [False, True])
def test_a_suspect_comes_back_unless_the_one_before_has_helped(tmp_path: Path, has_saved: bool) -> None:
    script = Script(tmp_path, "last")
    script.save({"last": b"one"})
    script.look()
    script.save({"last": b"two"})
    own = script.open()
    script.watch = CheckpointWatch(own, own.prepare(1, None, tick), 1)
    script.look()
    own.prepare(2, script.watch.doubtful_fingerprint, tick)
    assert (script.work / "last").read_bytes() == b"one"
    if has_saved:
        script.save({"last": b"three"})
    script.restart()
    assert (script.work / "last").read_bytes() == (b"three" if has_saved else b"two")


def test_a_retry_can_fall_back_too(tmp_path: Path) -> None:
    first, retry = Script(tmp_path / "first", "e*"), Script(tmp_path / "retry", "e*")
    first.save({"e1": b"one", "e2": b"two"})
    copied = retry.open().inherit(first.open(), tick)
    assert copied
    retry.open().prepare(1, copied.fingerprint, tick)
    assert os.listdir(retry.work) == ["e1"]


def test_a_checkpoint_that_another_job_has_open_stays(tmp_path: Path) -> None:
    script = Script(tmp_path / "home", f"{tmp_path}/e*")
    script.save({f"{tmp_path}/e1": ZIP})
    script.look()
    with (tmp_path / "e2").open("wb"):
        assert script.restart() == f"{tmp_path}/e1"
        assert "Give each job its own folder" in script.said[-1]
        with (tmp_path / "e1").open("wb"), pytest.raises(Changed, match="another process is writing"):
            script.restart()
    assert sorted(os.listdir(tmp_path)) == ["e1", "e2", "home"]


def test_a_checkpoint_that_another_machine_finishes_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(tmp_path / "home", f"{tmp_path}/e*")
    (tmp_path / "e1").write_bytes(ZIP[:30])
    monkeypatch.setattr("time.sleep", lambda _: (tmp_path / "e1").write_bytes(ZIP))
    script.restart()
    assert (tmp_path / "e1").read_bytes() == ZIP


def test_a_file_that_another_node_has_open_never_replaces_the_backup(tmp_path: Path) -> None:
    script, other = Script(tmp_path, "last"), OpenFileLists(str(tmp_path), 0)
    script.watch = CheckpointWatch(script.open(), ResumeChoice(), 1, other_nodes=OpenFileLists(str(tmp_path), 0))
    other.publish(1, ["work/last/shard"])
    for data, names in ((b"\0whole", []), (b"\0the first half", ["work/last/shard"])):
        script.save({"last/shard": data})
        for _ in range(3):
            script.look()
            other.publish(1, names)
            script.now += int(STALE_S)
    assert [path.read_bytes() for path in tmp_path.glob("backup/*/copy/shard")] == [b"\0whole"]
    assert "has no current copy of last" in script.said[-1]


@pytest.mark.parametrize("busy", [(), ("last/history",)])
def test_a_log_in_the_folder_neither_stops_nor_repeats_backups(tmp_path: Path, busy: tuple[str, ...]) -> None:
    script, log = Script(tmp_path, "last"), b""
    for data in (zipped("older"), ZIP):
        script.save({"last/model": data})
        backups = set()
        for _ in range(3):
            log += b"loss\n"
            script.save({"last/history": log})
            script.look(*busy)
            backups.update(tmp_path.glob("backup/*/copy"))
    assert len(backups) == 1
    script.save({"last/model": ZIP[:30]})
    assert script.restart() == "last"
    assert (script.work / "last/model").read_bytes() == ZIP
    assert (script.work / "last/history").read_bytes() == b"loss\n" * 4


def test_text_that_a_save_rewrites_is_not_a_log(tmp_path: Path) -> None:
    script = Script(tmp_path, "last")
    script.save({"last/model": ZIP, "last/table": b"1\n"})
    script.look()
    for rows in range(1, 4):
        script.save({"last/model": ZIP, "last/table": b"2\n" * rows})
        script.look("last/table")
    assert [path.read_bytes() for path in tmp_path.glob("backup/*/copy/table")] == [b"1\n"]


def test_a_checkpoint_over_the_limit_is_reported_before_a_failure(tmp_path: Path) -> None:
    script = Script(tmp_path, "last", keep_gb=0)
    script.save({"last": ZIP})
    script.look()
    assert "restart.keep_gb = 0" in script.said[0]


def test_a_link_does_not_lead_out_of_a_container(tmp_path: Path) -> None:
    script = Script(tmp_path, "last", reaches_outside=False)
    (script.work / "last").symlink_to("/etc/passwd")
    script.look()
    assert script.restart() is None


@pytest.mark.parametrize(
    ("command", "end"),
    [
        ("bash train.sh -c x", ["-c", "x", "a b"]),
        ("python t.py --lr $LR 2>&1\n", ["python t.py --lr $LR 2>&1 'a b'", "bash"]),
        ('python t.py "$@" | tee log', ['python t.py "$@" | tee log', "bash", "a b"]),
    ],
)
def test_arguments_reach_the_program(command: str, end: list[str]) -> None:
    assert add_arguments(split_command(command), ["a b"])[-len(end) :] == end


@pytest.mark.parametrize(
    ("when", "fields", "said"),
    [
        *((when, {}, "must name files") for when in ("../x", "s3://b/x", "$OUT/x", ".", "out/**")),
        ("out/**.pt", {}, "between slashes"),
        ("x", {"command": "python t.py | tee log"}, "need a place"),
        ("/x", {"runtime": {"image": "python:3.12"}}, "cannot be absolute"),
    ],
)
def test_a_resume_that_cannot_work_is_refused(when: str, fields: dict[str, Any], said: str) -> None:
    with pytest.raises(ValidationError, match=said):
        JobSpec.model_validate({"framework": "plain", "command": "t", "restart": {"resume": {"when": when, "args": ["-r"]}}} | fields)
