"""Text from a job, a file or a server cannot send control sequences to the user's terminal."""

import io
import json
import re
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.cli import show
from keepstep.cli.main import app
from keepstep.cli.main import job as job_commands
from keepstep.cli.show import RESET, LogPrinter, escape_controls
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.value_types import STORED
from orchestrator.nodes.model.node import Node, NodeState
from tests.api.awkward_texts import RIGHT_TO_LEFT, SET_CLIPBOARD, SET_TITLE, TERMINAL_ATTACK, control_characters
from tests.api.cli.calls import keepstep, server_commands
from tests.api.conftest import NoCluster, Running
from tests.api.job_logs import CANCELLED_LINE, Logs
from tests.orchestrator.database.values import full_step, new_job, submitted
from workers.contract.messages import Outcome

CLI = [Path(__file__).parents[3] / package / "cli" for package in ("keepstep", "api")]
# These ask no server.
LOCAL_COMMANDS = {"launch", "up", "down", "doctor", "demo", "upgrade", "check", "release", "head", "worker", "record"}


class HostileCluster(NoCluster):
    def nodes(self) -> tuple[Node, ...]:
        return (Node("ab12", TERMINAL_ATTACK, "10.0.0.1", NodeState.READY, 1, 0, 1, 1, 0, 1, conditions=(TERMINAL_ATTACK,)),)

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        return TERMINAL_ATTACK

    def stacks(self, job_id: str, attempt: int) -> dict[int, str]:
        return {0: TERMINAL_ATTACK}

    def open_exec(self, job_id: str, attempt: int, order: object) -> tuple[int, str]:
        raise ValueError(TERMINAL_ATTACK)


@pytest.fixture
def cluster() -> NoCluster:
    return HostileCluster()


@pytest.fixture
def jobs(server: Running) -> tuple[str, str]:
    """One running job and one ended job, with hostile text in every text field."""
    ids = []
    for number, state in enumerate((JobState.RUNNING, JobState.FAILED)):
        old = JobSpec.model_validate(
            {
                "name": f"a{RIGHT_TO_LEFT}b",
                "labels": {"team": f"x{RIGHT_TO_LEFT}"},
                "command": ["./run", TERMINAL_ATTACK],
                "framework": "plain",
            },
            context=STORED,
        )
        new = replace(new_job(number), name=old.name, spec=old)
        job, _ = server.control.store.add_job(new, submitted(new), None, "")
        step = full_step(job)
        assert step.attempt is not None
        ended = replace(step.attempt, state=AttemptState.ENDED, outcome=Outcome.FAILED, message=TERMINAL_ATTACK, reason=TERMINAL_ATTACK)
        hostile = replace(
            step,
            job=replace(
                step.job, state=state, reason=TERMINAL_ATTACK, message=TERMINAL_ATTACK, metrics={TERMINAL_ATTACK: 1.0}, suspended_at=None
            ),
            attempt=step.attempt if state is JobState.RUNNING else ended,
            events=tuple(replace(event, message=TERMINAL_ATTACK, reason=TERMINAL_ATTACK) for event in step.events),
            incidents=tuple(
                replace(i, evidence=TERMINAL_ATTACK, hint=TERMINAL_ATTACK, cause=TERMINAL_ATTACK, stacks={0: TERMINAL_ATTACK})
                for i in step.incidents
            ),
            checks=tuple(replace(check, problem=TERMINAL_ATTACK) for check in step.checks),
        )
        server.control.store.save_update(hostile, server.control.lease.require())
        (work := server.state_dir / "storage/jobs" / job.id / "work").mkdir(parents=True)
        (work / SET_TITLE).touch()
        ids.append(job.id)
    return ids[0], ids[1]


@pytest.mark.slow
def test_no_command_lets_a_job_control_the_terminal(server: Running, jobs: tuple[str, str], tmp_path: Path) -> None:
    calls = server_commands(tmp_path, *jobs)
    known = {
        prefix + (command.name or command.callback.__name__)
        for prefix, group in (("", app), ("job ", job_commands))
        for command in group.registered_commands
        if command.callback is not None
    }
    assert calls.keys() | LOCAL_COMMANDS | {"join"} >= known, "how does the new command show what a job says?"
    seen = 0
    calls = {"get --ranks": [jobs[0]], "get --attempts": [jobs[1]], f"usage {jobs[0]}": [], "node list": []} | calls
    for name, arguments in calls.items():
        for form in ([], ["--json"]):
            done = keepstep(*name.split(), *form, *arguments)
            assert control_characters(done.stdout + done.stderr) == set(), (name, form)
            assert "Traceback" not in done.stderr
            seen += "x1b]0;owned" in done.stdout + done.stderr or "u001b]0;owned" in done.stdout
            if form and done.returncode == 0:
                json.loads(done.stdout)
    assert seen >= len(calls) - 2  # `usage` and `job set` show no text of these jobs


def test_only_known_modules_bypass_the_escaping_of_output() -> None:
    """``raw_stream`` is for output whose control characters all come from KeepStep. Downloads and `exec` are raw on purpose."""
    around = re.compile(r"\braw_stream\(|\.buffer\b|__stdout__|__stderr__|os\.write\(")
    found = {str(path.relative_to(top)) for top in CLI for path in top.rglob("*.py") if around.search(path.read_text())}
    output = {"show.py", "follow.py", "launch/terminal.py"}
    commands = ("live", "files")
    assert found == {"demo.py", *output, *(f"commands/{name}.py" for name in commands)}


def test_json_stays_exact(capsys: pytest.CaptureFixture[str]) -> None:
    for value in (TERMINAL_ATTACK, "\x00\x9b\x7f\ud800\U000e0001", "🚀 é\xa0", {TERMINAL_ATTACK: [TERMINAL_ATTACK]}):
        show.print_json(value)
        output = capsys.readouterr().out
        assert (json.loads(output), control_characters(output)) == (value, set())
    assert "🚀" in escape_controls("🚀 é")


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ("\x1b[1;38;5;9mred\x1b[0m \x1b[38:2::1:2:3mtrue\x1b[m\n", "\x1b[1;38;5;9mred\x1b[0m \x1b[38:2::1:2:3mtrue\x1b[m\n"),
        ("10%\r20%\r", "10%\r20%\r"),
        ("👩‍💻 سلام\u200f\tx", "👩‍💻 سلام\u200f\tx"),  # text of many languages needs them
        ("a\x1b[2J\x1b[1;1H\x1b[?25l\x1b[>4;1m\x1b(Bb", "ab"),
        (f"a{SET_TITLE}{SET_CLIPBOARD}\x1b]8;;http://x\x1b\\link\x1b]8;;\x07\x1bPq#0\x1b\\b", "alinkb"),
        ("\x1b\x1b[31mx\x1b", "\\x1b\x1b[31mx\\x1b"),
        ("\x1b]0;no end\n\x07\x00\b\x7f", "\\x1b]0;no end\n\\x07\\x00\\x08\\x7f"),
        ("\x9b31m\x9d0;t\x9c\x85", "\\x9b31m\\x9d0;t\\x9c\\x85"),
        ("\x1b\x1b[Ac", "\\x1bc"),  # removing a sequence must not form a new one
        ("\x1b[\x1b[2Jm", "\\x1b[m"),
    ],
)
def test_logs_keep_colors_and_nothing_else(written: str, shown: str) -> None:
    for size in (1, 2, 3, 5, len(written)):  # at different chunk boundaries
        with redirect_stdout(io.StringIO()) as output:
            log = LogPrinter()
            for start in range(0, len(written), size):
                log.write(written[start : start + size])
            log.end()
        assert output.getvalue() == shown


def test_raw_logs_are_as_they_were_written(server: Running) -> None:
    logs = Logs(server)
    logs.write(f"{SET_TITLE}a\x1b[2Jb\n".encode())
    logs.end()
    for follow in ([], ["-f"]):
        assert keepstep("logs", *follow, logs.id).stdout == f"ab\n{CANCELLED_LINE}"
        assert keepstep("logs", "--raw", *follow, logs.id).stdout == f"{SET_TITLE}a\x1b[2Jb\n{CANCELLED_LINE}"


class Screen(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_color_that_a_job_left_on_hides_nothing_of_what_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", Screen())
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    log = LogPrinter()
    log.write("\x1b[8mhidden")
    log.end()
    show.print_remark("seen")
    assert sys.stdout.getvalue() == f"\x1b[8mhidden{RESET}{RESET}seen\n"  # type: ignore[attr-defined]
