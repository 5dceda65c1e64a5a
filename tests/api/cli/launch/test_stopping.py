"""What a signal means under Slurm, and when a launch requeues its job. A script stands in for `scontrol`."""

import os
import signal
import time

import pytest

from api.cli.launch.allocation import SlurmJob
from api.cli.launch.stopping import read_signal, requeue
from keepstep.client.run_folders import JobRecord

HOUR_S = 3600
SCONTROL = """#!/bin/sh
case "$1 $2" in "show job") cat shown;; "show config") echo "KillWait   = 45 sec";; *) echo "$@" >> requests;; esac
"""


@pytest.fixture
def show_job(project, monkeypatch):
    (project / "scontrol").write_text(SCONTROL)
    (project / "scontrol").chmod(0o755)
    (project / "requests").touch()
    monkeypatch.setenv("PATH", f"{project}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "7")

    def show(left_s, state="RUNNING", preempted="None"):
        end = int(time.time() + left_s)
        fields = f"JobState={state} StartTime={end - 24 * HOUR_S} EndTime={end} PreemptTime={preempted} ExcNodeList=old"
        (project / "shown").write_text(fields)

    return show


@pytest.mark.parametrize(
    ("shown", "seconds", "wants_requeue"),
    [
        pytest.param({"left_s": 300}, 300, False, id="scancel --signal near the time limit"),
        pytest.param({"left_s": 30, "preempted": 1}, 30, True, id="preemption"),
        pytest.param({"left_s": 0, "state": "COMPLETING"}, 45, False, id="scancel"),
        pytest.param({"left_s": 12 * HOUR_S}, None, False, id="scancel --signal"),
    ],
)
def test_slurm_says_what_a_signal_means(show_job, shown, seconds, wants_requeue):
    show_job(**shown)
    interruption = read_signal(signal.SIGTERM)
    assert interruption.seconds == (seconds and pytest.approx(seconds, abs=5))
    assert (interruption.wants_requeue, interruption.exit_code) == (wants_requeue, 143)


@pytest.mark.parametrize(("left_s", "wants_requeue"), [(300, True), (12 * HOUR_S, False)])
def test_a_late_sigusr1_warns_of_the_time_limit(show_job, left_s, wants_requeue):
    show_job(left_s)
    assert read_signal(signal.SIGUSR1).wants_requeue == wants_requeue


def test_a_slow_save_begins_earlier(show_job):
    show_job(left_s=1000)
    assert (SlurmJob("7").must_save(needed_s=60), SlurmJob("7").must_save(needed_s=1200)) == (False, True)


def make_record(protection, stalled_launches):
    return JobRecord({"protection": protection}, False, "7", 0, stalled_launches=stalled_launches)


@pytest.mark.parametrize(
    ("protection", "stalled_launches", "may_start_over", "requests"),
    [
        pytest.param("snapshots", 0, False, "requeue 7\n", id="new steps"),
        pytest.param("snapshots", 2, False, "requeue 7\n", id="twice no new step"),
        pytest.param("snapshots", 3, False, "", id="three times no new step"),
        pytest.param("own_checkpoints", 3, False, "", id="never saves"),
        pytest.param("none", 1, False, "", id="unprotected"),
        pytest.param("none", 5, True, "requeue 7\n", id="unprotected with --max-restarts"),
    ],
)
def test_only_a_job_that_may_get_further_is_requeued(project, show_job, protection, stalled_launches, may_start_over, requests):
    show_job(left_s=100)
    requeue(make_record(protection, stalled_launches), [], may_start_over)
    assert (project / "requests").read_text() == requests


def test_a_job_that_was_cancelled_during_its_save_stays_cancelled(project, show_job):
    show_job(left_s=0, state="COMPLETING")
    requeue(make_record("snapshots", 0), [], may_start_over=False)
    assert (project / "requests").read_text() == ""


def test_a_pod_gets_the_default_grace_period_of_kubernetes(project, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    assert read_signal(signal.SIGTERM).seconds == 30
