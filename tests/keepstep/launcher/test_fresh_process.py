"""A rank sees the same as a process started by hand, except for the few differences that the reference lists."""

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.keepstep.launcher.launcher_process import LauncherProcess

PORTRAIT = Path(__file__).with_name("portrait.py")
GUIDE = Path(__file__).parents[3] / "docs" / "reference/ranks.md"
# What differs on purpose, in the words of the guide; those of a fork do not differ after a cold start.
ALWAYS_DIFFERS = {"signal when the parent ends", "command line in ps", "OOM score"}
DIFFERS_IN_A_FORK = {"real-time signals", "frozen objects", "loaded modules", "environment in ps"}


@pytest.fixture
def blocked_and_ignored_signals() -> Iterator[None]:
    """As Ray and the background of a shell leave it to what they start."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT,))
    ignored = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGQUIT, signal.SIGHUP)}
    yield
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
    for number, handler in ignored.items():
        signal.signal(number, handler)


def run_without_keepstep(command: list[str], folder: Path, env: dict[str, str]) -> dict[str, Any]:
    """What the same command sees without KeepStep."""
    with open(folder / "log-0", "w+") as log:
        clean = "import os, signal, sys; signal.pthread_sigmask(signal.SIG_SETMASK, ());"
        clean += "[signal.signal(n, signal.SIG_DFL) for n in (1, 2, 3, 13, 25)]; os.execv(sys.argv[1], sys.argv[1:])"
        start = [sys.executable, "-c", clean, *command]
        subprocess.run(start, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, check=True)
        log.seek(0)
        seen: dict[str, Any] = json.load(log)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "differences"),
    [
        pytest.param([], ALWAYS_DIFFERS | DIFFERS_IN_A_FORK, id="from the launcher"),
        pytest.param(["-m"], ALWAYS_DIFFERS | DIFFERS_IN_A_FORK, id="a module"),
        pytest.param(["-O", "-W", "error"], ALWAYS_DIFFERS, id="cold"),
    ],
)
@pytest.mark.usefixtures("blocked_and_ignored_signals")
def test_a_rank_sees_what_a_new_process_sees(
    launch: Callable[[list[str]], LauncherProcess], options: list[str], differences: set[str]
) -> None:
    command = [sys.executable, *options, "portrait" if "-m" in options else "portrait.py", "--name", "a b"]
    launcher = launch(command)
    shutil.copy(PORTRAIT, launcher.work)
    code, printed = launcher.run()
    assert code == 0, printed
    rank = json.loads(printed)
    plain = run_without_keepstep(command, launcher.work, dict(rank["environment"]))
    assert {name: (rank[name], plain[name]) for name in rank if rank[name] != plain[name] and name not in differences} == {}
    assert int(rank["OOM score"]) > int(plain["OOM score"])
    assert {name for name in differences if rank[name] == plain[name]} == set(), "they agree now: take them off the list"


def test_the_guide_lists_the_differences() -> None:
    section = GUIDE.read_text().split("\n#", 1)[0]
    assert set(re.findall(r"^\| ([^|]+?) \|", section, re.M)) - {"differs"} == ALWAYS_DIFFERS | DIFFERS_IN_A_FORK
