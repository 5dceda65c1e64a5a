"""Which run a command means, how that starts, and that only one launch has it."""

import itertools
import os
import shlex
import shutil
import stat
import subprocess
import time
from dataclasses import replace

import pytest

from api.cli.launch import runs
from api.cli.launch.allocation import Allocation
from api.cli.launch.node import end_heartbeat
from api.cli.launch.options import parse_options
from api.cli.launch.runs import Start, StillRunning, begin_launch, decide_start, find_run, prepare_runs_folder
from keepstep.client.errors import BadInput
from keepstep.client.run_folders import DATABASE, HEARTBEAT, JobRecord, RunFolder

pytestmark = pytest.mark.usefixtures("project")
ALONE = Allocation(id="", restart_id=0, task="", group="", index=0, count=1, min_nodes=1, max_nodes=1)
BATCH_JOB = replace(ALONE, id="7")
REQUEUED = replace(BATCH_JOB, restart_id=1)
NEXT_BATCH_JOB = replace(ALONE, id="8")
CHANGED = ["train.py"]
UNCHANGED = []
_numbers = itertools.count(1000)


def make_record(line="train.py", allocation=BATCH_JOB, is_finished=False, **facts):
    number = next(_numbers)
    job = {"id": f"job-{number}", "name": "train", "created_at": str(number), "spec": {"command": ["python", *line.split()]}}
    job |= {"state": "SUSPENDED", "protection": "snapshots", "checkpoint_step": 10, "origin": None} | facts
    return JobRecord(job, is_finished, allocation.id, allocation.restart_id, allocation.task)


def run_of(line, allocation=ALONE):
    return find_run(parse_options(shlex.split(line)), allocation)


def record_launch(line, allocation=BATCH_JOB, is_finished=False):
    run = run_of(line, allocation)
    (run.path / "launches").mkdir(parents=True, exist_ok=True)
    records = run.read_records()
    run.write_record(replace(records[-1], restart_id=allocation.restart_id) if records else make_record(line, allocation, is_finished))
    return run


@pytest.mark.parametrize(
    ("is_finished", "changes", "allocation", "option", "start"),
    [
        (False, UNCHANGED, NEXT_BATCH_JOB, "", Start.CONTINUE),
        (False, CHANGED, REQUEUED, "", Start.CONTINUE),
        (False, UNCHANGED, REQUEUED, "--fresh", Start.CONTINUE),
        (False, CHANGED, NEXT_BATCH_JOB, "--resume", Start.CONTINUE),
        (False, UNCHANGED, NEXT_BATCH_JOB, "--fresh", Start.NEW),
        (True, UNCHANGED, NEXT_BATCH_JOB, "", Start.FINISHED),
        (True, CHANGED, REQUEUED, "--fresh", Start.FINISHED),
        (True, CHANGED, NEXT_BATCH_JOB, "", Start.NEW),
        (True, CHANGED, BATCH_JOB, "", Start.NEW),
        (True, UNCHANGED, NEXT_BATCH_JOB, "--fresh", Start.NEW),
    ],
)
def test_the_same_run_again(is_finished, changes, allocation, option, start):
    options = parse_options([*option.split(), "train.py"])
    assert decide_start(make_record(is_finished=is_finished), changes, options, allocation) is start


def test_a_changed_run_with_saved_steps_waits_for_the_users_choice():
    with pytest.raises(BadInput, match=r"train\.py.*--resume.*--fresh.*--name"):
        decide_start(make_record(), CHANGED, parse_options(["train.py"]), NEXT_BATCH_JOB)


def test_a_finished_run_does_not_pass_for_a_rehearsal():
    finished = make_record(is_finished=True, spec={"rehearse": False})
    with pytest.raises(BadInput, match="--fresh"):
        decide_start(finished, UNCHANGED, parse_options(["--rehearse", "train.py"]), ALONE)


def test_a_script_that_failed_without_a_checkpoint_starts_again_after_its_fix():
    failed = make_record(state="FAILED", checkpoint_step=None)
    assert decide_start(failed, CHANGED, parse_options(["train.py"]), ALONE) is Start.NEW


@pytest.mark.parametrize(("allocation", "stalled_launches"), [(REQUEUED, 3), (NEXT_BATCH_JOB, 1)])
def test_stalled_launches_add_up_only_within_an_allocation(allocation, stalled_launches):
    earlier = replace(make_record(), stalled_launches=2)
    assert runs.begin_record(earlier.job, earlier, allocation, "").stalled_launches == stalled_launches


def test_the_options_of_torchrun_do_not_make_another_run():
    assert run_of("--nproc-per-node 2 --rdzv-id 5 train.py --lr 1") == run_of("train.py --lr 1") != run_of("train.py --lr 2")


@pytest.mark.parametrize("line", ["train.py", "--name one train.py"])
def test_the_tasks_of_an_array_are_separate_runs(line):
    assert run_of(line, replace(ALONE, task="1")) != run_of(line, replace(ALONE, task="2"))


def test_only_a_requeue_is_the_same_run_with_other_arguments():
    run = record_launch("train.py --out monday")
    assert run_of("train.py --out tuesday", REQUEUED) == run
    assert run_of("train.py --out tuesday", BATCH_JOB) != run
    assert run_of("train.py --out tuesday", replace(NEXT_BATCH_JOB, restart_id=1)) != run


def test_a_requeued_loop_starts_its_next_training_as_a_new_run():
    earlier = [record_launch("train.py --lr 1"), record_launch("train.py --lr 2")]
    assert record_launch("train.py --lr 2", REQUEUED) == earlier[1]  # the batch script has skipped the first
    assert run_of("train.py --lr 3", REQUEUED) not in earlier


def test_a_requeue_finds_each_of_its_trainings_despite_a_date():
    first, second = record_launch("train.py --stage a --out monday"), record_launch("train.py --stage b --out monday")
    assert (run_of("train.py --stage a --out friday", REQUEUED), run_of("train.py --stage b --out friday", REQUEUED)) == (first, second)


def test_a_requeue_that_could_mean_two_runs_is_refused():
    record_launch("train.py --out a")
    record_launch("train.py --out b")
    with pytest.raises(BadInput, match="--name"):
        run_of("train.py --out c", REQUEUED)


def test_a_pod_does_not_take_the_run_of_another_whose_index_ends_alike():
    eleventh = record_launch("train.py --seed 11", replace(BATCH_JOB, restart_id=111, task="11"))
    assert run_of("train.py --seed 1", replace(BATCH_JOB, restart_id=222, task="1")) != eleventh


def test_a_requeue_does_not_mistake_its_next_training_for_the_finished_one():
    record_launch("train.py --stage pre", is_finished=True)
    with pytest.raises(BadInput, match=r"already finished.*--name"):
        run_of("train.py --stage sft", REQUEUED)


def test_a_requeue_knows_the_finished_training_before_the_interrupted_one():
    finished = record_launch("train.py --stage pre --out monday", is_finished=True)
    record_launch("train.py --stage sft --out monday")
    assert run_of("train.py --stage pre --out friday", REQUEUED) == finished


def test_the_folder_of_the_runs_is_private_and_hidden_from_git(project):
    subprocess.run(["git", "init", "-q"], check=True)
    prepare_runs_folder(project / ".keepstep")
    assert stat.S_IMODE((project / ".keepstep").stat().st_mode) == 0o700
    assert subprocess.check_output(["git", "status", "--short"], text=True) == "?? train.py\n"


@pytest.fixture
def run(project, monkeypatch):
    monkeypatch.setattr(runs, "HEARTBEAT_S", 0.05)
    return RunFolder(project / ".keepstep" / "train")


def test_the_next_launch_gets_a_copy_of_the_database_and_its_log(run):
    first = begin_launch(run)
    (first / DATABASE).write_text("pages")
    (first / f"{DATABASE}-wal").write_text("newer pages")
    end_heartbeat(first / HEARTBEAT)
    end_heartbeat(begin_launch(run) / HEARTBEAT)
    third = begin_launch(run)
    assert ((third / DATABASE).read_text(), (third / f"{DATABASE}-wal").read_text()) == ("pages", "newer pages")
    assert [folder.name for folder in run.list_launches()] == ["2", "3"]


def test_a_run_whose_heartbeat_goes_on_is_refused_even_if_its_clock_is_behind(run, monkeypatch):
    heartbeat = begin_launch(run) / HEARTBEAT
    os.utime(heartbeat, (1000, 1000))
    monkeypatch.setattr(runs, "pause", lambda seconds: os.utime(heartbeat, (1002, 1002)))
    with pytest.raises(StillRunning, match=os.uname().nodename):
        begin_launch(run)


def test_a_silent_launch_keeps_its_run_until_its_ranks_must_have_ended(run, monkeypatch):
    monkeypatch.setattr(runs, "LEASE_S", 0.35)
    silent_since = time.monotonic()
    begin_launch(run)
    assert begin_launch(run).name == "2"
    assert time.monotonic() - silent_since >= 0.3


def test_a_frozen_launch_has_lost_its_run_after_any_number_of_others(run):
    frozen = begin_launch(run)
    assert not runs.has_lost_run(frozen)
    end_heartbeat(frozen / HEARTBEAT)
    for _ in range(3):
        end_heartbeat(begin_launch(run) / HEARTBEAT)
        assert runs.has_lost_run(frozen)


def test_a_launch_loses_its_run_by_a_deletion_but_not_by_an_outage(run):
    prepare_runs_folder(run.path.parent)
    state_dir = begin_launch(run)
    away = run.path.parent.rename("away")
    assert not runs.has_lost_run(state_dir)
    away.rename(run.path.parent)
    shutil.rmtree(run.path)
    assert runs.has_lost_run(state_dir)
