"""Scripts, modules and programs that end in every possible way, forked from a real launcher."""

import os
import sys
from collections.abc import Callable
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from keepstep.launcher.command.program import parse_python
from keepstep.protocol.status_page import StatusPage
from keepstep.run.errors import TRACEBACK_BYTES
from orchestrator.jobs.service.submission import new_job_id
from tests.keepstep.launcher.launcher_process import LauncherProcess
from workers.system.processes import remove_folders


@pytest.mark.parametrize(
    ("case", "code", "printed"),
    [
        ("nothing", 0, ""),
        ("none", 0, ""),
        ("three", 3, ""),
        ("text", 1, "no data folder\n"),
        ("large", 7, ""),
        ("exit_now", 9, ""),
        ("kill", -9, ""),
        ("segv", -11, ""),
        ("argv", 0, f"{['case.py', '--name', 'a b', '', 'ü', chr(0xDCFF)]!r} __main__ True True\n"),
        ("pickle", 0, "5 True\n"),
        ("atexit", 0, "main ends\nat exit\n"),
        ("thread", 0, "thread ends\n"),
        ("streams", 0, "out\nerr\nchild\nTrue\n"),
        ("clean", 0, "[]\n"),
    ],
)
def test_a_script_ends_as_in_a_plain_interpreter(launcher: LauncherProcess, case: str, code: int, printed: str) -> None:
    assert launcher.run(case) == (code, printed)
    assert launcher.error() is None


def test_a_rank_gets_its_working_directory_session_and_status_page(launcher: LauncherProcess) -> None:
    code, printed = launcher.run("place")
    assert (code, printed) == (0, f"True True {launcher.next - 1}\n")
    status_page = StatusPage.open(launcher.shm / f"board-{launcher.next - 1}").read()
    assert (status_page.generation, status_page.reports_steps, status_page.failed_at) == (5, False, None)


@pytest.mark.parametrize(
    ("case", "type", "message", "in_place"),
    [
        ("raise", "ValueError", "bad sample ü", "case.py:"),
        ("deep", "ZeroDivisionError", "division by zero", " in deep"),
        ("mute", "Mute", "(no message: __str__ raised an error)", "case.py:"),
        ("library", "json.decoder.JSONDecodeError", "Expecting property name", "case.py:"),
        ("moved", "json.decoder.JSONDecodeError", "Expecting property name", "case.py:"),
        ("homeless", "ValueError", "bad sample", "case.py:"),
        ("long", "ValueError", "x" * 4096, "case.py:"),
    ],
)
def test_an_exception_is_left_as_text(launcher: LauncherProcess, case: str, type: str, message: str, in_place: str) -> None:
    code, printed = launcher.run(case)
    error = launcher.error()
    assert code == 1
    assert error is not None
    assert (error.type, error.message[: len(message)], in_place in error.place) == (type, message, True)
    assert len(error.message) <= 4096
    assert 0 < len(error.traceback) <= TRACEBACK_BYTES
    assert type.rsplit(".", 1)[-1] in printed
    assert not (launcher.shm / f"error-{launcher.next - 1}.new").exists()


def test_a_traceback_shows_the_users_frames_only(launcher: LauncherProcess) -> None:
    _, printed = launcher.run("raise")
    error = launcher.error()
    assert error is not None
    assert error.traceback.count('File "') == 1
    assert printed == error.traceback
    assert StatusPage.open(launcher.shm / f"board-{launcher.next - 1}").read().failed_at is not None


def test_an_exception_in_a_child_that_the_script_forked_is_not_the_ranks(launcher: LauncherProcess) -> None:
    code, printed = launcher.run("forked")
    assert (code, printed.splitlines()[-2:]) == (0, ["ValueError: of the child", "1"])
    assert launcher.error() is None
    assert StatusPage.open(launcher.shm / f"board-{launcher.next - 1}").read().failed_at is None


KILLED_WITH_A_LOCK = """
import multiprocessing, os, signal
lock = multiprocessing.get_context("forkserver").Lock()
print(f"/dev/shm/sem.{lock._semlock.name[1:]}", flush=True)
os.killpg(0, signal.SIGKILL)
"""


@pytest.mark.parametrize("command", [["python", "lock.py"], ["env", sys.executable, "lock.py"]], ids=["forked", "new interpreter"])
def test_the_semaphores_of_a_killed_rank_go_with_its_job(launch: Callable[..., LauncherProcess], command: list[str]) -> None:
    job_id = new_job_id()
    _, printed = launch(command, files={"lock.py": KILLED_WITH_A_LOCK}).run(KEEPSTEP_JOB_ID=job_id)
    semaphore = Path(printed.strip())
    assert semaphore.exists()
    remove_folders(f"{job_id}.1")
    assert not semaphore.exists()


REPORTS_AFTER_EXIT_HANDLERS = """
import gc, os

class Witness:
    def __del__(self, write=os.write, count_frozen=gc.get_freeze_count):
        write(1, b"spared" if count_frozen() else b"collected")

witness = Witness()
"""


@pytest.mark.slow
@pytest.mark.skipif(find_spec("triton") is None, reason="needs the CUDA build of PyTorch")
def test_a_ranks_exit_collects_no_garbage_of_preloaded_libraries(tmp_path: Path) -> None:
    """That takes seconds, which a recovery from an exception must wait for. Nor may triton list them as leaks."""
    with closing(LauncherProcess(tmp_path, ["python", "end.py"], {"end.py": REPORTS_AFTER_EXIT_HANDLERS}, "pytorch")) as launcher:
        assert launcher.run() == (0, "spared")


def test_an_interrupt_is_recognized(launcher: LauncherProcess) -> None:
    code, _ = launcher.run("interrupt")
    error = launcher.error()
    assert error is not None
    assert (code, error.type) == (130, "KeyboardInterrupt")


@pytest.mark.parametrize(
    ("command", "code", "printed"),
    [
        (["python", "-m", "module", "x", "-y"], 4, "['x', '-y'] __main__ module\n"),
        (["printf", "%s|", "a b", "", "ü", "$HOME", "\udcff"], 0, "a b||ü|$HOME|\udcff|"),
        (["sh", "-c", "echo $CASE $0; exit 5", "word"], 5, "given word\n"),
        (["sh", "-c", "kill -KILL $$"], -9, ""),
        (["bash", "-o", "pipefail", "-c", "yes | head -n1"], 141, "y\n"),
    ],
)
def test_modules_and_other_programs_keep_their_arguments_output_and_exit_code(
    launch: Callable[[list[str]], LauncherProcess], command: list[str], code: int, printed: str
) -> None:
    launcher = launch(command)
    number, _ = launcher.start("given")
    assert launcher.wait_for_exit(number) == code
    assert launcher.log(number).read_bytes() == os.fsencode(printed)
    assert launcher.error() is None


@pytest.mark.parametrize(
    ("command", "code", "type", "words"),
    [
        (["no-such-program"], 127, "FileNotFoundError", "cannot execute 'no-such-program': No such file or directory"),
        (["./case.py"], 126, "PermissionError", "cannot execute './case.py': Permission denied"),
    ],
)
def test_a_program_that_cannot_be_executed_exits_as_in_a_shell(
    launch: Callable[[list[str]], LauncherProcess], command: list[str], code: int, type: str, words: str
) -> None:
    launcher = launch(command)
    assert launcher.run() == (code, f"{words}\n")
    error = launcher.error()
    assert error is not None
    assert (error.type, error.message) == (type, words)


@pytest.mark.slow
@pytest.mark.parametrize(("script", "type"), [("none.py", "FileNotFoundError"), ("bad.py", "SyntaxError")])
def test_a_missing_or_invalid_script_leaves_an_error_report(launch: Callable[[list[str]], LauncherProcess], script: str, type: str) -> None:
    launcher = launch(["python", script])
    (launcher.work / "bad.py").write_text("x = 1\nif True print(1)\n")
    code, printed = launcher.run()
    error = launcher.error()
    assert error is not None
    assert (code, error.type) == (1, type)
    assert script in printed
    if script == "bad.py":
        assert error.place == "bad.py:2"


@pytest.mark.parametrize(
    ("command", "flags", "kind", "argv"),
    [
        (["python", "train.py", "--steps", "5"], [], "script", ["train.py", "--steps", "5"]),
        (["python3", "-u", "train.py"], ["-u"], "script", ["train.py"]),
        (["python", "-m", "pkg.train", "-x"], [], "module", ["pkg.train", "-x"]),
        (["python", "-u", "-m", "pkg"], ["-u"], "module", ["pkg"]),
        (["python", "-Oum", "pkg"], ["-Ou"], "module", ["pkg"]),
        (["python", "-mpkg", "-O"], [], "module", ["pkg", "-O"]),
        (["python", "-c", "print(1)", "-x"], [], "code", ["print(1)", "-x"]),
        (["python", "-W", "error", "-Xdev", "-OOWignore", "x.py"], ["-W", "error", "-X", "dev", "-OOW", "ignore"], "script", ["x.py"]),
        ([sys.executable, "train.py"], [], "script", ["train.py"]),
    ],
)
def test_a_python_command_is_split_into_flags_kind_and_arguments(command: list[str], flags: list[str], kind: str, argv: list[str]) -> None:
    program = parse_python(command)
    assert program is not None
    assert (program.flags, program.kind, program.argv) == (flags, kind, argv)


@pytest.mark.parametrize(
    "command",
    [
        ["python"],
        ["python", "-m"],
        ["python", "-W"],
        ["python", "-"],
        ["python", "-V"],
        ["python", "--help"],
        ["/other/python", "x.py"],
        ["torchrun", "x.py"],
        ["x.py"],
    ],
)
def test_commands_that_are_executed_unchanged(command: list[str]) -> None:
    assert parse_python(command) is None


OWN_NAMES = """
import api, keepstep, orchestrator.jobs, workers
print(workers.WHOSE, orchestrator.jobs.WHOSE, api.WHOSE, keepstep.start("plain").rank)
"""


@pytest.mark.slow
@pytest.mark.parametrize("on_path", [False, True])
def test_a_project_may_have_packages_named_like_ours(
    launch: Callable[..., LauncherProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_path: bool
) -> None:
    """Beside the script, or on the PYTHONPATH of the job, where the launcher itself would find them too."""
    folder = tmp_path / "work" / ("lib" if on_path else "")
    for name in ("workers/__init__.py", "orchestrator/jobs.py", "api.py"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("WHOSE = 'mine'")
    if on_path:
        monkeypatch.setenv("PYTHONPATH", str(folder))
    assert launch(["python", "own.py"], files={"own.py": OWN_NAMES}).run() == (0, "mine mine mine 0\n")
