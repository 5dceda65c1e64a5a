"""A launch has advanced only if it has saved something new."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from api.cli.launch import progress
from api.cli.launch.progress import LaunchProgress
from keepstep.common.records import find_record
from keepstep.protocol.rank_config import RECORDS_VARIABLE

pytestmark = pytest.mark.usefixtures("project")


def make_job(protection="own_checkpoints", when=None, checkpoint_step=None):
    folder = Path(".keepstep/train/jobs/job-1").absolute()
    folder.mkdir(parents=True, exist_ok=True)
    spec = {"restart": {"resume": when and {"when": when}}}
    return {"folder": str(folder), "spec": spec, "protection": protection, "checkpoint_step": checkpoint_step, "origin": None}


@pytest.mark.parametrize(("step", "has_advanced"), [(10, False), (11, True)])
def test_snapshots_need_a_higher_checkpoint(step, has_advanced):
    launch = LaunchProgress(make_job("snapshots", checkpoint_step=10), None)
    assert launch.has_advanced(make_job("snapshots", checkpoint_step=step)) == has_advanced


def test_a_script_needs_a_new_match_of_its_pattern():
    Path("epoch_1.pt").write_text("weights")
    job = make_job(when="epoch_*.pt")
    launch = LaunchProgress(job, None)
    assert not launch.has_advanced(job)
    Path("epoch_2.pt").write_text("weights")
    assert launch.has_advanced(job)


def test_a_trainer_needs_a_new_checkpoint_in_its_record(monkeypatch):
    job = make_job()
    monkeypatch.setenv(RECORDS_VARIABLE, f"{job['folder']}/cache")
    record = find_record(None, "checkpoints-0") / "training.json"
    record.parent.mkdir(parents=True)
    record.write_text(json.dumps({"checkpoints": [["out/last", 1, None]]}))
    launch = LaunchProgress(job, None)
    assert not launch.has_advanced(job)
    record.write_text(json.dumps({"checkpoints": [["out/last", 2, None]]}))
    assert launch.has_advanced(job)


def test_checkpoints_that_we_cannot_see_never_stop_a_job():
    assert LaunchProgress(make_job(), None).has_advanced(make_job())


def test_a_launch_begins_at_a_checkpoint_that_the_last_server_has_missed(monkeypatch):
    monkeypatch.setattr(progress, "list_checkpoints", lambda folder: [SimpleNamespace(step=8, problem=None, abandoned=False)])
    assert LaunchProgress(make_job("snapshots"), None).first_step == 8
