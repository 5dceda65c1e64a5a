"""A job that runs in place: the folder, Python, variables and streams of `keepstep launch`."""

import json
import os
import sys
import termios
from dataclasses import replace

from tests.workers.in_place import InPlaceJobs, launched
from tests.workers.local_jobs import Jobs, jobs
from workers.contract.group_spec import InPlace
from workers.contract.messages import Outcome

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
    assert os.listdir(launched.work) == ["train.py"]


def test_the_streams_are_those_of_the_caller_and_the_log_has_both(launched: InPlaceJobs) -> None:
    launched.stdin.write_text("typed")
    launched.run(r"os.write(1, b'\xff\r' + input().encode()); os.write(2, b'error')")
    assert launched.stdout.read_bytes() == b"\xff\rtyped"
    assert launched.stderr.read_bytes() == b"error"
    assert (launched.folder / "job/logs/a1/g0/rank-0.log").read_bytes() == b"\xff\rtypederror"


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
