"""What commands print in an 80-column terminal, and what they print without a terminal."""

from __future__ import annotations

import fcntl
import os
import re
import struct
import sys
import termios
import threading
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from rich.cells import cell_len
from typer.main import get_command
from typer.testing import CliRunner

from keepstep.cli.layout import Table, wrapped
from keepstep.cli.main import app, main
from orchestrator.core.model import Node, NodeState
from orchestrator.core.states import JobState
from tests.api.cli.test_cli import keepstep
from tests.api.cli.test_terminal import commands
from tests.api.conftest import NoCluster, Running
from tests.orchestrator.store.values import full_step, new_job, submitted

STYLE = re.compile(r"\x1b\[[0-9;]*[mK]")
WHOLE = re.compile(r"`[^`]+`|job-[a-z2-7]{12}|(?<!\S)/\S+|s3://\S+")  # commands to copy, ids, paths
PROSE = (
    "rank 1 was ended by SIGKILL; see `keepstep logs JOB --rank 1` and the folder /mnt/storage/jobs/of/a/team/with/long/names for all of it"
)


class Nodes(NoCluster):
    def nodes(self) -> tuple[Node, ...]:
        name = "gpu-node-17.rack-3.example.org"
        return (Node("ab" * 14, name, "10.0.0.1", NodeState.READY, 64, 8, 512, 60.5, 8, 500.25, conditions=(PROSE,)),)

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        return PROSE


@pytest.fixture
def cluster() -> NoCluster:
    return Nodes()


@pytest.fixture
def jobs(server: Running) -> tuple[str, str]:
    """One running job and one ended job, both with long texts."""
    ids = []
    for number, state in enumerate((JobState.RUNNING, JobState.FAILED)):
        new = new_job(number)
        new = replace(new, name="a name that fills a line by itself " * 3 + "end")
        job, _ = server.control.store.add_job(new, submitted(new), None, "")
        step = full_step(job)
        said = replace(
            step,
            job=replace(step.job, state=state, message=PROSE, suspended_at=None),
            events=tuple(replace(event, message=PROSE) for event in step.events),
            incidents=tuple(replace(incident, evidence=PROSE) for incident in step.incidents),
        )
        server.control.store.save_step(said, server.control.leadership.require())
        ids.append(job.id)
    return ids[0], ids[1]


def in_terminal(*arguments: str) -> str:
    """What a command shows there, without colors."""
    ours, its = os.openpty()
    fcntl.ioctl(its, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    shown: list[bytes] = []

    def read() -> None:
        try:
            while data := os.read(ours, 65536):
                shown.append(data)
        except OSError:  # its other end is closed
            pass

    reader = threading.Thread(target=read)
    reader.start()
    with os.fdopen(its, "w") as screen, redirect_stdout(screen), redirect_stderr(screen):
        with patch.object(sys, "argv", ["keepstep", *arguments]), pytest.raises(SystemExit):
            main()
        screen.flush()
    reader.join()
    os.close(ours)
    return STYLE.sub("", b"".join(shown).decode()).replace("\r\n", "\n")


def test_every_command_fits_and_breaks_nothing_that_is_copied(server: Running, jobs: tuple[str, str], tmp_path: Path) -> None:
    calls = commands(tmp_path, *jobs)
    del calls["delete"], calls["retry"], calls["submit"]  # their output differs between two runs
    del calls["open"]  # its link is new each time, and must stay on one line
    for name, arguments in calls.items():
        plain = keepstep(name, *arguments)
        shown = in_terminal(name, *arguments)
        assert [line for line in shown.splitlines() if cell_len(line) > 80 and " " in line.strip()] == [], name  # a path stays whole
        for text in WHOLE.findall(plain.stdout + plain.stderr):
            assert text in shown, (name, text)


def test_output_without_a_terminal_is_not_cut_or_wrapped(server: Running, jobs: tuple[str, str]) -> None:
    named = server.http.get(f"/api/v1/jobs/{jobs[0]}").json()["name"]
    assert named in keepstep("ls").stdout
    assert len(keepstep("ls").stdout.splitlines()) == 3
    assert PROSE in keepstep("incidents", jobs[0]).stdout


@pytest.mark.parametrize("command", [[], *([name] for name in get_command(app).commands)])  # type: ignore[attr-defined]
def test_help_fits(command: list[str]) -> None:
    shown = in_terminal(*command, "--help")
    assert [line for line in shown.splitlines() if len(line) > 80] == []


def test_a_word_that_is_longer_than_the_line_stays_whole() -> None:
    path = "/" + "x" * 50
    assert wrapped(f"see {path} now", 20, indent=2) == ["see", f"  {path}", "  now"]
    assert wrapped("run `a b c d e f` now", 12) == ["run", "`a b c d e f`", "now"]
    assert wrapped("one\ntwo three", None) == ["one", "two three"]


def test_columns_that_do_not_fit_follow_below() -> None:
    grid = Table(["ID", "NAME", "SAYS"], [["a" * 10, "b" * 30, "c d"]], 30, cut=["NAME"])
    assert ["".join(line).rstrip() for line in grid.lines(["a" * 10, "b" * 30, "c d"])] == [f"{'a' * 10}  {'b' * 11}…  c d"]
    grid = Table(["ID", "NAME", "SAYS"], [["a" * 10, "b" * 16, "c d"]], 30)
    assert ["".join(line).rstrip() for line in grid.lines(["a" * 10, "b" * 16, "c d"])] == [f"{'a' * 10}  {'b' * 16}", "    c d"]


def test_the_help_lists_every_command_once_by_subject() -> None:
    lines = ("Jobs:" + CliRunner().invoke(app, ["--help"]).output.partition("\nJobs:")[2]).splitlines()
    assert [line for line in lines if line[:1].strip()] == ["Jobs:", "Look inside a job:", "Nodes:", "Server:"]
    listed = [line.split()[0] for line in lines if line.startswith(" ")]
    assert sorted(listed) == sorted(get_command(app).commands)  # type: ignore[attr-defined]
    assert max(map(len, lines)) <= 80
