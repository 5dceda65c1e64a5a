"""Shell completion in a real bash."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.api.conftest import TOKEN, Running

pytestmark = pytest.mark.slow
COMPLETES = """
keepstep --show-completion > completion; source ./completion
COMP_WORDS=(keepstep "$@"); COMP_CWORD=$#
_keepstep_completion keepstep; echo "${COMPREPLY[@]}"
"""


def complete(folder: Path, server: str, *words: str) -> list[str]:
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "KEEPSTEP_SERVER": server, "KEEPSTEP_TOKEN": TOKEN}
    done = subprocess.run(["bash", "-c", COMPLETES, "bash", *words], env=env, cwd=folder, capture_output=True, text=True, check=True)
    assert done.stderr == ""
    return done.stdout.split()


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        (["por"], ["port-forward"]),
        (["job", "exec", "mine", "--ra"], ["--rank"]),
        (["logs", ""], []),
        (["typo", "x"], []),
        (["run", "python", "--gpus", "1", "-x", "y"], []),
    ],
)
def test_completion_needs_no_server_and_prints_no_error(tmp_path: Path, words: list[str], offered: list[str]) -> None:
    assert complete(tmp_path, "http://127.0.0.1:1", *words) == offered


def test_completion_offers_jobs_but_no_name_that_a_shell_would_run(server: Running, tmp_path: Path) -> None:
    server.submit(name="char-lm")
    hostile = server.submit(name="a$(reboot)")
    assert complete(tmp_path, f"http://127.0.0.1:{server.port}", "cancel", "") == ["char-lm", hostile["id"]]
