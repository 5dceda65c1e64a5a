"""What people read: lists in an 80-column terminal, the facts of one job, and its events."""

import re
from dataclasses import replace

import pytest

from keepstep.client import Client
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.pace import SnapshotLag
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import in_terminal, keepstep
from tests.api.conftest import Running
from tests.api.pages.histories import store_trained_job
from workers.contract.protection import ProtectionState
from workers.policy.diagnosis.protection import SNAPSHOTS

LONG_NAME = "llama_70b_continued_pretraining_lr3e4_warmup2000_seed17"


def table(header: str, *command: str) -> list[str]:
    """Return the lines of the table that has ``header`` in its first line."""
    shown = in_terminal(*command)
    assert max(map(len, shown.splitlines())) <= 80
    (found,) = (block for block in shown.split("\n\n") if header in block.partition("\n")[0])
    return found.splitlines()


@pytest.mark.parametrize("name", ["resnet", "resnet50-imagenet-baseline", LONG_NAME])
def test_lists_have_one_line_per_row_and_whole_names(server: Running, name: str) -> None:
    job = store_trained_job(server, text=name)
    _, row = table("NAME", "ls")
    assert name in row.split()
    assert "2000" in row.split()
    _, row = table("NAME", "usage")
    assert name in row.split()
    _, first, second = table("CAUSE", "incidents", job.id)
    assert all(re.match(r"\w{3} \d+(, \d{4})? \d\d:\d\d:\d\d +hang ", line) for line in (first, second))
    assert Client().incidents(job.id)[-1]["message"] in " ".join(in_terminal("incidents", job.id).split())


def test_ids_tell_jobs_of_one_name_apart(server: Running) -> None:
    ids = {store_trained_job(server, text=LONG_NAME[:40]).id for _ in range(2)}
    assert {line.split()[0] for line in table("NAME", "ls")[1:]} == ids


def read_get_fields(job: str) -> dict[str, str]:
    return dict(re.split(r"  +", line, maxsplit=1) for line in keepstep("get", job).stdout.splitlines())


def test_get_shows_progress_speed_end_time_nodes_and_cost(server: Running) -> None:
    shown = read_get_fields(store_trained_job(server).id)
    assert (shown["step"], shown["speed"]) == ("2,000 of 4,000 (50 %)", "3.6 s/step")
    assert re.match(r"in about (1 h 59 min|2 h)", shown["will end"])
    assert shown["nodes"] == "gpu-0, gpu-1, gpu-2, gpu-3 (32 ranks)"
    assert shown["cost"] == "200.00 GPU hours; goodput 72.0 %"


def test_get_says_what_a_failure_would_cost(server: Running) -> None:
    pace = replace(store_trained_job(server).pace, behind=SnapshotLag(1, None), saving_share=0.0003)
    job = store_trained_job(server, pace=pace, checkpoint_step=1900, protection=ProtectionState(SNAPSHOTS))
    assert read_get_fields(job.id)["protection"] == (
        "snapshots. Saving takes about 0.03 % of the time. If a rank fails now, the job repeats 1 step (about 4 s), and resumes from "
        "memory. If a node fails, it repeats 100 steps (about 6 min), and resumes from the newest checkpoint"
    )
    assert Client().get(job.id)["node_loss"] == {"steps": 100, "seconds": pytest.approx(360), "source": "storage", "shares_machine": False}


@pytest.mark.parametrize("options", [(), ("-f",)])
def test_events_are_in_time_order(server: Running, options: tuple[str, ...]) -> None:
    now = server.control.clock.now()
    job = store_trained_job(server, state=JobState.FAILED, ended_at=now)
    late = (JobEvent(job.id, now, "Recovering", "the effect"), JobEvent(job.id, now - 1, "Failure", "the cause"))
    server.control.store.save_update(JobUpdate(job, None, late), server.control.lease.require())
    assert re.findall("the (cause|effect)", keepstep("events", job.id, *options).stdout) == ["cause", "effect"]
