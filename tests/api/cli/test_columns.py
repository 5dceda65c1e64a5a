"""What commands print in an 80-column terminal, and what they print without a terminal."""

import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from rich.cells import cell_len
from typer.main import get_command
from typer.testing import CliRunner

from keepstep.cli.layout import wrap_text
from keepstep.cli.main import app
from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.model.node import Node, NodeState
from tests.api.awkward_texts import LONG_MESSAGE
from tests.api.cli.calls import in_terminal, keepstep, server_commands
from tests.api.conftest import NoCluster, Running
from tests.orchestrator.database.values import full_step, new_job, submitted

UNBREAKABLE = re.compile(r"`[^`]+`|job-[a-z2-7]{12}|(?<!\S)/\S+|s3://\S+")  # commands to copy, ids, paths


class Nodes(NoCluster):
    def nodes(self) -> tuple[Node, ...]:
        name = "gpu-node-17.rack-3.example.org"
        return (Node("ab" * 14, name, "10.0.0.1", NodeState.READY, 64, 8, 512, 60.5, 8, 500.25, conditions=(LONG_MESSAGE,)),)

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        return LONG_MESSAGE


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
            job=replace(step.job, state=state, message=LONG_MESSAGE, suspended_at=None),
            events=tuple(replace(event, message=LONG_MESSAGE) for event in step.events),
            incidents=tuple(replace(incident, evidence=LONG_MESSAGE) for incident in step.incidents),
        )
        server.control.store.save_update(said, server.control.lease.require())
        ids.append(job.id)
    return ids[0], ids[1]


@pytest.mark.slow
def test_every_command_fits_and_breaks_nothing_that_is_copied(server: Running, jobs: tuple[str, str], tmp_path: Path) -> None:
    calls = server_commands(tmp_path, *jobs)
    del calls["job delete"], calls["retry"], calls["submit"], calls["run"]  # their output differs between two runs
    del calls["open"]  # its link is new each time, and must stay on one line
    del calls["logs"]  # a log is never wrapped
    for name, arguments in calls.items():
        plain = keepstep(*name.split(), *arguments)
        shown = in_terminal(*name.split(), *arguments)
        assert [line for line in shown.splitlines() if cell_len(line) > 80 and " " in line.strip()] == [], name  # a path stays whole
        for text in UNBREAKABLE.findall(plain.stdout + plain.stderr):
            assert text in shown, (name, text)


def test_output_without_a_terminal_is_not_cut_or_wrapped(server: Running, jobs: tuple[str, str]) -> None:
    named = server.http.get(f"/api/v1/jobs/{jobs[0]}").json()["name"]
    assert named in keepstep("ls").stdout
    assert len(keepstep("ls").stdout.splitlines()) == 3


@pytest.mark.parametrize("command", [[], *([name] for name in get_command(app).commands if name != "launch")])  # type: ignore[attr-defined]
def test_help_fits_in_80_columns(command: list[str]) -> None:
    shown = in_terminal(*command, "--help")
    assert [line for line in shown.splitlines() if len(line) > 80] == []


def test_the_help_of_launch_fits_too() -> None:
    """`launch` replaces its process."""
    shown = subprocess.check_output([sys.executable, "-m", "keepstep.cli.main", "launch", "--help"], env={"COLUMNS": "80"}, text=True)
    assert max(map(len, shown.splitlines())) <= 80


def test_a_word_that_is_longer_than_the_line_stays_whole() -> None:
    path = "/" + "x" * 50
    assert wrap_text(f"see {path} now", 20, indent=2) == ["see", f"  {path}", "  now"]
    assert wrap_text("run `a b c d e f` now", 12) == ["run", "`a b c d e f`", "now"]
    assert wrap_text("one\ntwo three", None) == ["one", "two three"]


def test_the_help_lists_every_command_once_by_subject() -> None:
    lines = ("Overview:" + CliRunner().invoke(app, ["--help"]).output.partition("\nOverview:")[2]).splitlines()
    assert [line for line in lines if line[:1].strip()] == [
        "Overview:",
        "Without a server:",
        "Jobs:",
        "Look inside a job:",
        "Results and numbers:",
        "Nodes:",
        "Team:",
        "Server:",
    ]
    listed = [line.split()[0] for line in lines if line.startswith(" ")]
    assert sorted(listed) == sorted(name for name, command in get_command(app).commands.items() if not command.hidden)  # type: ignore[attr-defined]
    assert max(map(len, lines)) <= 80
