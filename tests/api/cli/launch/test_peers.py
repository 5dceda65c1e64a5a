"""What a further node does when the first one falls silent. A script stands in for `scontrol`."""

import os
import socket
import time
from dataclasses import replace
from pathlib import Path

import pytest

from api.cli.launch import peers
from api.cli.launch.allocation import Allocation
from keepstep.client.errors import BadInput
from keepstep.client.run_folders import JobRecord, RunFolder
from orchestrator.errors import Unavailable
from workers.system.background import start_thread
from workers.system.caller import Caller

ALLOCATION = Allocation(id="7", restart_id=0, task="", group="7 0 0", index=1, count=2, min_nodes=2, max_nodes=2)
SCONTROL = """#!/bin/sh
case "$1" in show) echo "$SHOWN";; *) echo "$@" >> "${0%/*}/requests";; esac
"""
PATIENCE_S = 0.5


@pytest.fixture
def requests(tmp_path, monkeypatch):
    """The file with what Slurm was asked to do."""
    (tmp_path / "scontrol").write_text(SCONTROL)
    (tmp_path / "scontrol").chmod(0o755)
    (tmp_path / "requests").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    monkeypatch.setenv("SHOWN", "JobState=RUNNING NumNodes=2")
    for name, seconds in {"LEASE_S": PATIENCE_S, "JOIN_S": PATIENCE_S, "POLL_S": 0.02, "TWIN_S": 0.2}.items():
        monkeypatch.setattr(peers, name, seconds)
    return tmp_path / "requests"


@pytest.fixture
def invitation(tmp_path):
    """The answer of a first node whose port refuses connections."""
    (tmp_path / "heartbeat").touch()
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield {"head": f"127.0.0.1:{unused.getsockname()[1]}", "heartbeat": "heartbeat", "name": "first"}


def follow(runs_folder: Path, allocation: Allocation = ALLOCATION) -> int:
    return peers.follow_first_node(runs_folder, allocation, Caller(str(runs_folder), "python", {}, None))


def invite_follower(runs_folder: Path, invitation):
    first = peers.Peers(runs_folder, ALLOCATION)
    first.claim("heartbeat")
    following = start_thread(follow, runs_folder)
    first.answer(**invitation)
    first.wait()
    return first, following


def test_it_requeues_the_job_without_a_lost_first_node(tmp_path, requests, invitation):
    _, following = invite_follower(tmp_path, invitation)
    assert following.result(10) == 75
    assert requests.read_text() == "requeue 7\nupdate JobId=7 ExcNodeList=first\n"


def test_it_does_not_requeue_a_job_that_keeps_losing_its_first_node_before_it_saves(tmp_path, requests, invitation):
    RunFolder(tmp_path / "train").write_record(JobRecord({"id": "job-1", "created_at": ""}, False, "7", 2, stalled_launches=3))
    _, following = invite_follower(tmp_path, invitation | {"heartbeat": "train/launches/3/heartbeat"})
    following.result(10)
    assert requests.read_text() == ""


def test_it_leaves_a_cancelled_job_alone(tmp_path, requests, invitation, monkeypatch):
    monkeypatch.setenv("SHOWN", "JobState=COMPLETING NumNodes=2")
    _, following = invite_follower(tmp_path, invitation)
    following.result(10)
    assert requests.read_text() == ""


def test_it_does_not_requeue_a_job_that_it_merely_cannot_reach(tmp_path, requests, invitation):
    first, following = invite_follower(tmp_path, invitation)
    for _ in range(20):
        (tmp_path / "heartbeat").touch()
        time.sleep(PATIENCE_S / 10)
    first.dismiss(0)
    assert following.result(10) == 0
    assert requests.read_text() == ""


def test_it_requeues_if_slurm_has_lost_a_node_before_the_first_answer(tmp_path, requests, monkeypatch):
    monkeypatch.setenv("SHOWN", "JobState=RUNNING NumNodes=1")
    assert follow(tmp_path) == 75
    assert requests.read_text() == "requeue 7\n"


def test_a_folder_that_is_not_shared_causes_no_requeue(tmp_path, requests):
    with pytest.raises(Unavailable, match="share"):
        follow(tmp_path)
    assert requests.read_text() == ""


@pytest.fixture
def live_launch(tmp_path, requests, invitation, monkeypatch):
    """Its further node must be there until the end, and get its exit code."""
    monkeypatch.delenv("SLURM_JOB_ID")
    monkeypatch.setattr(peers, "JOIN_S", 10)
    first, following = invite_follower(tmp_path, invitation)
    yield
    time.sleep(0.1)
    first.dismiss(0)
    assert following.result(10) == 0


def test_a_refused_launch_leaves_the_nodes_of_the_live_one_alone(tmp_path, live_launch):
    peers.Peers(tmp_path, ALLOCATION).dismiss(2)


def test_another_run_cannot_take_the_nodes_of_the_live_one(tmp_path, live_launch):
    with pytest.raises(BadInput, match="same endpoint"):
        peers.Peers(tmp_path, ALLOCATION).claim("other/heartbeat")


def test_a_node_that_is_started_twice_is_refused(tmp_path, live_launch):
    with pytest.raises(BadInput, match="still running"):
        follow(tmp_path, replace(ALLOCATION, id=""))


def test_a_refused_launch_dismisses_its_own_nodes(tmp_path, live_launch):
    other = replace(ALLOCATION, group="8 0 0")
    following = start_thread(follow, tmp_path, other)
    peers.Peers(tmp_path, other).dismiss(2)
    assert following.result(10) == 2
