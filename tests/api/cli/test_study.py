"""``keepstep study`` against a server without a cluster."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keepstep import Client
from keepstep.studies.runner import StudyRunner
from keepstep.studies.study import Options
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running

JOB = {"name": "lm", "framework": "plain", "command": ["true"]}


class TerminalClosedError(Exception):
    pass


def leave_at_first_trial(job: dict[str, Any] = JOB, name: str | None = None, kind: str = "precision") -> None:
    """Start a study, and leave as soon as it waits for a trial."""

    def say(line: str) -> None:
        if "PENDING" in line:
            raise TerminalClosedError

    with pytest.raises(TerminalClosedError):
        StudyRunner(Client(), kind, [job], Options(), name, say).run()


def end_trial(server: Running, state: JobState, best_step: int, reason: str = "Completed") -> None:
    job = server.control.services.jobs.job(Client().list()[0]["id"])
    ended = replace(job, state=state, reason=reason, best_step=best_step, ended_at=server.control.clock.now())
    server.control.store.save_update(JobUpdate(ended, None), server.control.lease.require())


def list_trials() -> list[str]:
    return [job["state"] for job in Client().list()]


@pytest.mark.usefixtures("server")
def test_a_second_call_waits_for_the_trial_of_the_first() -> None:
    leave_at_first_trial()
    leave_at_first_trial()
    assert list_trials() == ["PENDING"]


def test_a_second_call_uses_a_finished_trial(server: Running) -> None:
    leave_at_first_trial()
    end_trial(server, JobState.SUCCEEDED, best_step=100)
    report = StudyRunner(Client(), "precision", [JOB], Options()).run()
    assert "reported no metric 'loss'" in report.message
    assert list_trials() == ["SUCCEEDED"]


@pytest.mark.parametrize("state", [JobState.FAILED, JobState.CANCELLED])
def test_a_second_call_repeats_an_unfinished_trial(server: Running, state: JobState) -> None:
    leave_at_first_trial()
    end_trial(server, state, best_step=50)
    leave_at_first_trial()
    assert list_trials() == ["PENDING", state]


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("change", [{"command": ["false"]}, {"secrets": {"TOKEN": "the second one"}}])
def test_a_changed_job_gets_new_trials(change: dict[str, Any]) -> None:
    job = JOB | {"secrets": {"TOKEN": "the first one"}}
    leave_at_first_trial(job)
    leave_at_first_trial(job | change)
    assert list_trials() == ["PENDING", "PENDING"]


@pytest.mark.usefixtures("server")
def test_a_new_name_measures_again() -> None:
    leave_at_first_trial()
    leave_at_first_trial(name="again")
    assert [job["labels"] for job in Client().list()] == [{"study": "again"}, {"study": "lm-precision"}]


@pytest.mark.usefixtures("server")
def test_a_dry_run_says_what_a_study_may_use_and_starts_nothing(tmp_path: Path) -> None:
    file = str(job_file(tmp_path, resources={"gpus_per_node": 8}))
    said = keepstep("study", "scaling", file, "--nodes", "1,2", "--minutes", "10", "--dry-run").stdout
    assert "up to 6 trials" in said
    assert "at most 12 GPU hours" in said
    assert Client().list() == []


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ("scaling FILE --nodes 2,2", "--nodes"),
        ("scaling FILE --nodes 1,two", "--nodes"),
        ("scaling FILE --nodes 0,1", "resources.nodes"),
        ("scaling FILE --nodes 1,2 --batch huge", "--batch"),
        ("resume FILE --minutes 0", "--minutes"),
        ("compare FILE", "FILES"),
        ("compare FILE FILE", "--total-steps"),
        ("compare FILE FILE --until loss", "--until"),
        ("compare FILE FILE --hours 1,2", "--hours"),
        ("compare FILE FILE --hours 1,-2 --wage 3", "--hours"),
    ],
)
def test_a_refusal_names_the_option(tmp_path: Path, arguments: str, field: str) -> None:
    done = keepstep("study", *arguments.replace("FILE", str(job_file(tmp_path))).split())
    assert done.returncode == 2
    assert f"error: {field}: " in done.stderr
