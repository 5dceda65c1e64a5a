"""The command line accepts what people type first, and a mistake ends with the command to run."""

import json
import re
import socket
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import insert_separator
from keepstep.client import Client
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.api.server_state import change_job


def submit(*arguments: str) -> dict[str, Any]:
    done = keepstep(arguments[0], "-d", "--json", *arguments[1:])
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A script in the current folder."""
    path = tmp_path / "code" / "train.py"
    path.parent.mkdir()
    path.write_text("prnt(1)")
    monkeypatch.chdir(path.parent)
    return path


@pytest.fixture
def failed_job(server: Running, script: Path) -> str:
    job_id: str = submit("run", "python", "train.py")["id"]
    change_job(server, job_id, state=JobState.FAILED, reason="UserError", message="NameError", ended_at=server.control.clock.now())
    return job_id


@pytest.mark.parametrize(("command", "stream"), [("get", "stdout"), ("wait", "stderr"), ("logs -f", "stderr")])
def test_a_failure_ends_with_the_command_to_run(failed_job: str, command: str, stream: str) -> None:
    assert getattr(keepstep(*command.split(), failed_job), stream).endswith(f"`keepstep retry {failed_job} --working-dir .`\n")


def test_a_retry_with_the_old_code_names_the_commands_that_send_new_code(failed_job: str, script: Path) -> None:
    script.write_text("print(1)")
    stale = keepstep("retry", failed_job, "-d")
    cancel, retry = re.findall(r"`keepstep (.+?)`", stale.stderr)
    assert cancel == f"cancel {stale.stdout.strip()}"
    fixed = keepstep(*retry.replace("FOLDER", ".").split(), "-d")
    assert Client().get(fixed.stdout.strip())["spec"]["bundle"] != Client().get(failed_job)["spec"]["bundle"]


@pytest.mark.parametrize(
    ("typed", "understood"),
    [
        ("job ls -l", "job -- ls -l"),
        ("job --rank 1 df -h", "job --rank 1 -- df -h"),
        ("--rank=1 --json job ls -l", "--rank=1 --json job -- ls -l"),
        ("job git log -p -- file", "job -- git log -p -- file"),
        ("job nvidia-smi --rank 1", None),
        ("job -- ls -l --rank 1", None),
        ("job --rnak 1 ls", None),
        ("job -h", None),
        ("job --rank", None),
    ],
)
def test_options_after_a_program_belong_to_that_program(typed: str, understood: str | None) -> None:
    assert insert_separator(typed.split(), {"--rank": True, "--json": False}, 1)[0] == (understood or typed).split()


@pytest.mark.usefixtures("server", "script")
def test_run_and_exec_need_no_separator_unless_an_option_is_ambiguous() -> None:
    job = submit("run", "--name", "mine", "python", "train.py", "--lr", "1")
    assert (job["name"], job["spec"]["command"]) == ("mine", ["python", "train.py", "--lr", "1"])
    assert "is PENDING" in keepstep("job", "exec", "mine", "ls", "-l").stderr
    assert "--gpus: could be for KeepStep or" in keepstep("run", "-d", "python", "train.py", "--lr", "1", "--gpus=2").stderr
    assert "-d: could be for KeepStep or" in keepstep("run", "python", "train.py", "-d", "cifar").stderr


@pytest.mark.usefixtures("server")
def test_run_uploads_a_home_folder_only_on_request(script: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(script.parent))
    assert "would upload your home folder" in keepstep("run", "-d", "nvidia-smi").stderr
    assert submit("run", "--set", "working_dir=.", "nvidia-smi")["spec"]["bundle"]
    assert submit("run", "--set", "working_dir=null", "nvidia-smi")["spec"]["bundle"] is None


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("command", ["job plan", "submit -d", "study resume --dry-run -f"])
def test_a_job_file_that_uploads_nothing_says_so(tmp_path: Path, command: str) -> None:
    assert "add `working_dir: .`" in keepstep(*command.split(), str(job_file(tmp_path, command="make train"))).stderr
    assert "working_dir" not in keepstep(*command.split(), str(job_file(tmp_path, command="make train", working_dir=None))).stderr


@pytest.mark.parametrize(
    ("word", "suggested"),
    [
        ("export", "job checkpoints"),
        ("list", "ls"),
        ("set", "job set"),
        ("login", "user login"),
        ("stop", "cancel"),
        ("job cancel", "cancel"),
        ("sumbit", "submit"),
        ("ledgr", "--help"),
    ],
)
def test_an_unknown_command_gets_one_suggestion(word: str, suggested: str) -> None:
    done = keepstep(*word.split())
    assert (done.returncode, re.findall(r"`keepstep (.+?)`", done.stderr)) == (2, [suggested])


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("command", [["job", "plan"], ["submit"], ["study", "preflight"]], ids=" ".join)
def test_a_job_file_is_an_argument(tmp_path: Path, command: list[str]) -> None:
    file = str(job_file(tmp_path, comand="true"))
    assert keepstep(*command, file).stderr == "error: comand: unknown field; did you mean `command`?\n"
    assert "FILE: is missing" in keepstep(*command).stderr
    assert "name one job file" in keepstep(*command, file, "-f", file).stderr


@pytest.mark.parametrize("port", ["http", "0", "70000", "70000:80", "1:2:3"])
def test_port_forward_says_how_to_write_a_port(port: str) -> None:
    assert "LOCAL:PORT" in keepstep("port-forward", "mine", port).stderr


def test_port_forward_says_what_to_do_if_the_local_port_is_taken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "0:PORT" in keepstep("port-forward", "mine", str(taken.getsockname()[1])).stderr
