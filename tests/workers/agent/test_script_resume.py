"""``restart.resume`` starts a script from its newest checkpoint."""

import errno
import io
import os
import zipfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from pydantic import ValidationError
from safetensors.numpy import save

from keepstep.common.file_formats import is_complete_file
from keepstep.launcher.command.command_line import add_arguments, split_command
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.workers.make import spec
from workers.agent.script_resume import ScriptCheckpoints, ScriptResume
from workers.contract.group_spec import ResumePolicy
from workers.contract.orders import PrepareFiles
from workers.files.tree import UNPACKED


def zipped(text: str) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo("data.pkl"), text)
    return buffer.getvalue()


ZIP = zipped("weights")


class Script:
    def __init__(self, home: Path, when: str, args: tuple[str, ...] = ("{newest}",)) -> None:
        self.home, self.work, self.policy, self.now = home, home / "work", ResumePolicy(when, args), 1000
        self.work.mkdir(parents=True)

    def save(self, files: dict[str, bytes]) -> None:
        self.now += 10
        for name, data in files.items():
            self.now += 1
            (self.work / name).parent.mkdir(parents=True, exist_ok=True)
            (self.work / name).write_bytes(data)
            os.utime(self.work / name, (self.now, self.now))

    def start(self, *rejected: Any, parent: Script | None = None) -> ScriptResume:
        context: Any = SimpleNamespace(user_folder=None, home=self.home, tmp=self.home, spec=spec())
        resume = ScriptResume(context, self.policy, PrepareFiles(1, False, rejected), Mock())
        resume.choose(lambda: str(parent.home) if parent else None, Mock())
        return resume


@pytest.mark.parametrize(
    ("name", "data"), [("a.pt", ZIP), ("a.safetensors", save({"w": np.ones(9)})), ("a.json", b'{"step": 12}')], ids=range(3)
)
def test_every_truncation_of_a_known_file_format_is_detected(name: str, data: bytes) -> None:
    assert is_complete_file(io.BytesIO(data), name)
    assert {is_complete_file(io.BytesIO(data[:size]), name) for size in range(4, len(data))} == {False}


def test_a_folder_that_cannot_be_listed_does_not_count_as_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(tmp_path, "out/*.pt")
    script.save({"out/1.pt": ZIP})
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        with pytest.raises(OSError, match="Input/output error"):
            script.start()


@pytest.mark.parametrize(
    ("files", "arguments"),
    [
        pytest.param({}, (), id="none"),
        pytest.param({"e9": b"a", "e1": b"b"}, ("e1",), id="by time"),
        pytest.param({"e1/model": b"a", "e2/model": b"b", "e1/adam": b"c"}, ("e1",), id="by the newest file"),
        pytest.param({"e1": b"a", ".e2": b"b"}, ("e1",), id="hidden"),
        pytest.param({"e1": b"a", "e2": b"", "e3/.gitkeep": b""}, ("e1",), id="empty"),
    ],
)
def test_the_newest_match_is_chosen(tmp_path: Path, files: dict[str, bytes], arguments: tuple[str, ...]) -> None:
    script = Script(tmp_path, "*")
    script.save(files)
    assert script.start().arguments == arguments


def test_checkpoints_in_the_code_are_ordered_by_number(tmp_path: Path) -> None:
    script = Script(tmp_path, "e*")
    script.save({"e10": ZIP, "e9": ZIP})
    (tmp_path / UNPACKED).touch()
    assert script.start().arguments == ("e10",)


@pytest.mark.parametrize(
    ("when", "path"),
    [("./out/**/last", "out/a/b/last"), ("$KEEPSTEP_CHECKPOINT_DIR/last", "{}/home/saved/last"), ("{}/disk/l*", "{}/disk/last")],
)
def test_a_pattern_may_start_in_each_place(tmp_path: Path, when: str, path: str) -> None:
    script = Script(tmp_path / "home", when.format(tmp_path))
    script.save({path.format(tmp_path): ZIP})
    assert script.start().arguments == (path.format(tmp_path),)


@pytest.fixture
def saved_thrice(tmp_path: Path) -> Script:
    script = Script(tmp_path / "first", "e*")
    script.save({"e1/model": b"one", "e2/model": b"two", "e3/model": b"thr"})
    return script


def test_a_rejected_checkpoint_gives_way_to_the_one_before(saved_thrice: Script) -> None:
    assert saved_thrice.start(saved_thrice.start().status.fingerprint).arguments == ("e2",)


def test_the_fallback_for_a_rejected_checkpoint_is_never_blamed(saved_thrice: Script) -> None:
    assert saved_thrice.start(saved_thrice.start().status.fingerprint).status.fingerprint is None


def test_a_rejected_checkpoint_counts_once_it_is_saved_again(saved_thrice: Script) -> None:
    rejected = saved_thrice.start().status.fingerprint
    saved_thrice.save({"e3/model": b"three"})
    assert saved_thrice.start(rejected).arguments == ("e3",)


def test_the_only_checkpoint_is_never_blamed(tmp_path: Path) -> None:
    """Without a fingerprint, a failure of the script cannot reject the checkpoint."""
    script = Script(tmp_path, "*")
    script.save({"e1": b"one"})
    (script.work / "latest").symlink_to("e1")
    assert script.start().status.fingerprint is None


def test_no_checkpoint_is_blamed_if_the_script_chooses_it(tmp_path: Path) -> None:
    script = Script(tmp_path, "e*", args=("--resume",))
    script.save({"e1": b"one", "e2": b"two"})
    assert script.start().status.fingerprint is None


def test_a_retry_gets_the_two_newest_checkpoints(saved_thrice: Script, tmp_path: Path) -> None:
    retry = Script(tmp_path / "retry", "e*")
    assert retry.start(parent=saved_thrice).arguments == ("e3",)
    assert {path.parent.name: path.read_bytes() for path in retry.work.glob("*/model")} == {"e2": b"two", "e3": b"thr"}


def test_a_retry_that_has_saved_keeps_its_own_checkpoint(saved_thrice: Script, tmp_path: Path) -> None:
    retry = Script(tmp_path / "retry", "e*")
    retry.save({"e3/model": b"mine"})
    retry.start(parent=saved_thrice)
    assert (retry.work / "e3/model").read_bytes() == b"mine"


def test_a_link_does_not_lead_out_of_a_container(tmp_path: Path) -> None:
    (Script(tmp_path, "last").work / "last").symlink_to("/etc/passwd")
    assert ScriptCheckpoints(tmp_path, ResumePolicy("last"), reaches_outside=False).list_newest_first(Mock()) == []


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


@pytest.mark.parametrize(
    ("when", "name", "number"),
    [
        ("state_*.pt", "state_000060.pt", "60"),
        ("v2/optim_*_rank0.h5", "v2/optim_60_rank0.h5", "60"),
        ("**/step-*/model2", "run1/step-60/model2", "60"),
        ("*.ckpt", "epoch=3-step=60.ckpt", "60"),
    ],
)
def test_the_number_is_the_last_one_that_the_wildcards_match(tmp_path: Path, when: str, name: str, number: str) -> None:
    script = Script(tmp_path, when, ("--step={number}",))
    script.save({name: ZIP})
    assert script.start().arguments == (f"--step={number}",)


def test_a_name_without_a_number_is_skipped_if_the_script_needs_one(tmp_path: Path) -> None:
    script = Script(tmp_path, "model_*.pt", ("{number}",))
    script.save({"model_20.pt": ZIP, "model_best.pt": ZIP})
    assert script.start().arguments == ("20",)
