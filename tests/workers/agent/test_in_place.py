"""A job that runs in place: the folder, Python, variables and streams of `keepstep launch`."""

import json
import os
import re
import sys
import termios
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.report import NEVER_RESTORES
from tests.workers.in_place import InPlaceJobs, launched
from tests.workers.local_jobs import Jobs, jobs
from tests.workers.make import NOW, spec
from workers.contract.group_spec import InPlace, ResumePolicy
from workers.contract.messages import Outcome
from workers.contract.protection import LastStart, ProtectionState
from workers.policy.diagnosis.protection import UNSEEN
from workers.policy.model.group import new_group
from workers.policy.recovery.budget import obeys_max_restarts

__all__ = ["jobs", "launched"]


def test_a_node_without_a_caller_refuses_the_job(jobs: Jobs) -> None:
    assert jobs.run("", in_place=InPlace()) is Outcome.FAILED
    assert "only under `keepstep launch`" in jobs.events


def test_ranks_get_the_folder_python_and_variables_of_the_caller(launched: InPlaceJobs) -> None:
    shim = launched.folder / "shim"
    shim.write_text(f'#!/bin/sh\nSHIM=used exec {sys.executable} "$@"\n')
    shim.chmod(0o755)
    launched.caller = replace(launched.caller, python=str(shim), variables={"SLURM_JOB_ID": "7"})
    assert launched.run("import json; print(json.dumps({**os.environ, 'cwd': os.getcwd()}))") is Outcome.SUCCEEDED
    seen = json.loads(launched.stdout.read_text())
    assert (seen["cwd"], seen["SHIM"], seen["SLURM_JOB_ID"]) == (str(launched.work), "used", "7")
    assert seen["KEEPSTEP_CHECKPOINT_DIR"] == f"{launched.spec.storage_url}/saved"
    assert sorted(os.listdir(launched.work)) == [".keepstep", "train.py"]


def test_the_streams_are_those_of_the_caller_and_the_log_has_both(launched: InPlaceJobs) -> None:
    launched.stdin.write_text("typed")
    launched.run(r"os.write(1, b'\xff\r' + input().encode()); os.write(2, b'error')")
    assert launched.stdout.read_bytes() == b"\xff\rtyped"
    assert launched.stderr.read_bytes() == b"error"
    assert Path(launched.spec.storage_url, "logs/a1/g0/rank-0.log").read_bytes() == b"\xff\rtypederror"


def test_only_the_chosen_ranks_are_shown(launched: InPlaceJobs) -> None:
    launched.caller = replace(launched.caller, shown_ranks=[1])
    launched.run("print(rank)", processes_per_node=2)
    assert launched.stdout.read_text() == "1\n"


def test_a_terminal_stays_a_terminal_of_the_same_size(launched: InPlaceJobs) -> None:
    screen, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (31, 97))
    launched.caller = replace(launched.caller, streams=(terminal, terminal, terminal))
    launched.run("print(sys.stdout.isatty(), *os.get_terminal_size(), file=sys.stderr)")
    assert os.read(screen, 100) == b"True 97 31\r\n"


def test_a_closed_stream_is_ignored(launched: InPlaceJobs) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    launched.caller = replace(launched.caller, streams=(0, writer, writer))
    assert launched.run("print('x' * 3_000_000)") is Outcome.SUCCEEDED


@pytest.mark.exhaustive
def test_the_job_ends_only_when_a_blocked_stream_has_taken_all_output(launched: InPlaceJobs) -> None:
    reader, writer = os.pipe()
    launched.caller = replace(launched.caller, streams=(0, writer, writer))
    lines: list[bytes] = []
    pager = threading.Timer(8, lambda: lines.append(os.fdopen(reader, "rb").readline()))
    pager.start()
    assert launched.run("print('x' * 3_000_000)") is Outcome.SUCCEEDED
    pager.join(1)
    assert list(map(len, lines)) == [3_000_001]


@pytest.mark.exhaustive
def test_what_a_preloaded_library_prints_is_shown(launched: InPlaceJobs) -> None:
    (launched.folder / "sitecustomize.py").write_text("print('loading')")
    launched.caller = replace(launched.caller, variables={"PYTHONPATH": str(launched.folder)})
    launched.run("print('training')")
    assert launched.stdout.read_text() == "loading\ntraining\n"


SIGNALS_ALL = """
import signal, psutil
if generation == 0:
    launcher = psutil.Process().parent()
    while len(launcher.children()) < 2: time.sleep(0.02)
    for number in (signal.SIGUSR1, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        for process in (launcher, *launcher.children()):
            if process.pid != os.getpid(): process.send_signal(number)
    kill()
print(generation, signal.pthread_sigmask(signal.SIG_BLOCK, ()))
"""


def test_signals_to_the_launcher_and_its_standby_do_not_reach_the_next_rank(launched: InPlaceJobs) -> None:
    launched.run(SIGNALS_ALL)
    assert launched.stdout.read_text() == "1 set()\n"


def test_sigusr1_ends_neither_a_rank_nor_its_shell(launched: InPlaceJobs) -> None:
    assert launched.run("", command=("bash", "-c", "kill -USR1 0; sh -c 'kill -USR1 0'")) is Outcome.SUCCEEDED


STEPS = "import keepstep\nrun = keepstep.start()\nprint(generation)\n{}\nrun.step()\ntime.sleep(0.3)\n"
UNPROTECTED = STEPS.format("")


@pytest.mark.parametrize(
    ("script", "restarts", "starts", "outcome"),
    [
        pytest.param(UNPROTECTED + "kill()", 0, 1, Outcome.FAILED, id="unprotected and killed"),
        pytest.param(UNPROTECTED + "1 / 0", 2, 3, Outcome.FAILED, id="unprotected with an error", marks=pytest.mark.exhaustive),
        pytest.param("print(generation); generation or kill()", 0, 2, Outcome.SUCCEEDED, id="unknown and killed"),
        pytest.param("print(generation); os.abort()", 0, 1, Outcome.FAILED, id="unknown and crashed"),
        pytest.param("print(generation); 1 / generation", 1, 2, Outcome.SUCCEEDED, id="unknown with an error"),
        pytest.param(STEPS.format("run.restore()") + "generation or kill()", 0, 2, Outcome.SUCCEEDED, id="snapshots"),
    ],
)
def test_max_restarts_limits_a_script_without_protection(
    launched: InPlaceJobs, script: str, restarts: int, starts: int, outcome: Outcome
) -> None:
    assert launched.run(script, restarts=restarts) is outcome
    assert len(launched.stdout.read_text().split()) == starts
    assert (f"--max-restarts {restarts}" in launched.message) == (outcome is Outcome.FAILED)


@pytest.mark.parametrize(("requested", "outcome"), [(0, Outcome.FAILED), (1, Outcome.SUCCEEDED)])
def test_an_unprotected_script_gets_another_attempt_only_on_request(launched: InPlaceJobs, requested: int, outcome: Outcome) -> None:
    earlier = ProtectionState(NEVER_RESTORES, requested_generation=requested)
    assert launched.run(UNPROTECTED, attempt=2, first_generation=1, prior_protection=earlier) is outcome


@pytest.mark.parametrize(("framework", "ran_s", "is_loading"), [("pytorch", 60, True), ("pytorch", 3600, False), ("plain", 60, False)])
def test_a_script_without_visible_steps_counts_as_loading_only_for_a_while(framework: str, ran_s: int, is_loading: bool) -> None:
    earlier = ProtectionState(UNSEEN, last_start=LastStart(1, 1 + ran_s, is_preparing=True, is_unprotected=True))
    group = new_group(spec(framework=framework, in_place=InPlace(), prior_protection=earlier), NOW)
    assert obeys_max_restarts(group, NOW) != is_loading


PREPARES = """
print("started")
if not os.path.exists("data/tokens"):
    time.sleep(0.05)
    os.makedirs("data/tokens")
    for name in ("data/tokens/0.txt", "data/old.txt", ".git/index", "env/lib"):
        Path(name).write_text("x" * 100)
    {}
"""


@pytest.fixture
def project(launched: InPlaceJobs) -> InPlaceJobs:
    for name in ("data/old.txt", ".git/HEAD", "env/pyvenv.cfg"):
        (launched.work / name).parent.mkdir()
        (launched.work / name).write_text("old")
    return launched


def test_half_written_files_stop_a_restart_once_and_stay_where_they_are(project: InPlaceJobs) -> None:
    assert project.run(PREPARES.format("kill()")) is Outcome.FAILED
    assert "while it was writing data/tokens. That may be incomplete" in project.message
    assert project.stdout.read_text() == "started\n"
    assert (project.work / "data/tokens/0.txt").exists()
    assert project.retry("") is Outcome.SUCCEEDED


@pytest.mark.exhaustive
def test_half_written_files_stop_a_retry_once_but_later_files_do_not_count(project: InPlaceJobs) -> None:
    project.run(PREPARES.format("1 / 0"))
    time.sleep(1.1)
    (project.work / "notes.txt").write_text("x" * 100)
    assert project.retry("") is Outcome.FAILED
    assert "while it was writing data/tokens. " in project.message
    assert project.retry("") is Outcome.SUCCEEDED


SAVES = """
print(sys.argv[1:])
os.makedirs("out", exist_ok=True)
for step in range(1 if generation else 100):
    Path(f"out/{step}.pt").write_text("weights")
    time.sleep(0.3)
"""


@pytest.mark.exhaustive
def test_a_rehearsal_resumes_from_a_checkpoint_in_the_folder_of_the_user(launched: InPlaceJobs) -> None:
    assert launched.run(SAVES, ResumePolicy("out/*.pt", ("{newest}",)), rehearse=True) is Outcome.SUCCEEDED
    assert re.fullmatch(r"\[\]\n\['out/\d+.pt'\]\n", launched.stdout.read_text())
