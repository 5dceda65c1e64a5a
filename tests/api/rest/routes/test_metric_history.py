"""A job's metrics through REST, the client and the command line, without a cluster."""

import csv
import json
import math
from pathlib import Path

import pytest

from keepstep.client import Client
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.workers.metrics.recording import Node

HOSTILE = '=cmd|"a,b"\x1b[2J\n'


@pytest.fixture
def job(server: Running, tmp_path: Path) -> str:
    """100 steps in two generations."""
    job_id = str(server.submit()["id"])
    node = Node(tmp_path / "shm", str(server.state_dir / "storage" / "jobs" / job_id))
    node.train([1], lambda _: {"loss": 0.1, HOSTILE: math.inf})
    node.train(range(2, 60))
    node.restart_rank(2)
    node.train(range(50, 101))
    node.recorder.flush()
    return job_id


def test_metrics_come_as_points_by_name_and_range(server: Running, job: str) -> None:
    at = "2001-09-09T01:46:40.250Z"
    assert server.http.get(f"/api/v1/jobs/{job}/metrics?names=&to_step=1").json() == {
        "items": [{"name": HOSTILE, "points": [[1, at, None, None, None]]}, {"name": "loss", "points": [[1, at, 0.1, 0.1, 0.1]]}],
        "next_cursor": None,
    }
    found = server.http.get(f"/api/v1/jobs/{job}/metrics?names=loss,other&from_step=40&points=1").json()["items"]
    assert found == [{"name": "loss", "points": [[100, "2001-09-09T01:47:05.000Z", 70, 40, 100]]}]
    assert [metric["name"] for metric in Client().metrics(job, [HOSTILE])] == [HOSTILE]
    assert Client().metrics(server.submit()["id"]) == []


def test_a_link_does_not_show_the_metrics_of_another_job(server: Running, job: str) -> None:
    jobs, other = server.state_dir / "storage" / "jobs", server.submit()["id"]
    (jobs / other).mkdir()
    (jobs / other / "metrics").symlink_to(jobs / job / "metrics")
    answer = server.http.get(f"/api/v1/jobs/{other}/metrics")
    assert (answer.status_code, "follows no links" in answer.text) == (503, True)


def test_the_table_shows_the_last_value_and_not_a_mean(job: str) -> None:
    _, hostile, loss = keepstep("job", "metrics", job, "--points", "4").stdout.splitlines()
    assert loss.split() == ["loss", "100", "100", "0.1", "100", "▁▄▆█"]
    assert hostile.split()[1:] == ["1", "nan", "nan", "nan", "!"]


def test_csv_has_every_step_once_and_no_formula(job: str) -> None:
    hostile, *rows = csv.DictReader(keepstep("job", "metrics", job, "--csv").stdout.splitlines())
    assert (hostile["name"][:5], hostile["name"].isprintable(), hostile["value"]) == ("'=cmd", True, "nan")
    assert [(int(row["step"]), float(row["value"])) for row in rows] == [(1, 0.1), *((step, step) for step in range(2, 101))]


@pytest.mark.exhaustive
def test_tensorboard_reads_every_step_once_after_two_exports(job: str, tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for _ in range(2):
        done = keepstep("job", "metrics", job, "--tensorboard", str(tmp_path / "runs"), "--from-step", "2", "--json")
        assert json.loads(done.stdout) == {"folder": str(tmp_path / "runs" / job), "values": 99}
    found = EventAccumulator(str(tmp_path / "runs" / job)).Reload().Scalars("loss")
    assert [(event.step, event.wall_time, event.value) for event in found] == [(step, 1e9 + step / 4, step) for step in range(2, 101)]


def test_a_mistyped_name_lists_the_real_ones(job: str) -> None:
    done = keepstep("job", "metrics", job, "--name", "loss", "--name", "los", "--csv")
    assert (done.returncode, done.stdout) == (2, "")
    assert f"--name: the job has no metric 'los'; it has {HOSTILE!r}, 'loss'" in done.stderr
    assert keepstep("job", "metrics", job, "--name", "loss", "--from-step", "500").returncode == 0
