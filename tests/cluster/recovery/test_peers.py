"""State from another node's memory: the job ends with the weights of an undisturbed run."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from keepstep.snapshot.formats.slots import read_header
from tests.cluster.conftest import ROUND_STEPS, Job, Server, char_lm, kill, weights
from workers.system.processes import SHARED

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def memory(job: Job, node: int) -> Path:
    """Where that node of the job's first attempt has its snapshots."""
    (folder,) = {slot.parent for slot in SHARED.glob(f"*/{job.id}.1.{node}@*/snap-*")}  # root may have an empty one
    return folder


def damage_shared_part(folder: Path) -> None:
    """Flip a byte of the arrays that all ranks share, in every snapshot of a node."""
    slots = list(folder.glob("snap-*"))
    assert len(slots) >= 2
    for slot in slots:
        header = read_header(slot)
        assert header is not None
        with open(slot, "r+b") as file:
            file.seek(header.shared_sections()[0].stop - 100)
            byte = file.read(1)
            file.seek(-1, os.SEEK_CUR)
            file.write(bytes([byte[0] ^ 16]))


def stop(job: Job) -> list[int]:
    """Freeze both ranks, so that what memory holds does not change any more; returns their pids."""
    pids = [job.pid(rank) for rank in (0, 1)]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    return pids


def test_damaged_and_lost_memory_is_made_whole_by_the_other_node(server: Server, uninterrupted: str) -> None:
    job = char_lm(server, checkpoint={"every_steps": 15})
    job.wait_step(10)
    _, victim = stop(job)
    damage_shared_part(memory(job, 0))
    kill(victim)
    incident = job.recovered(1)
    assert (incident["restored_from"], incident["blamed_rank"]) == ("peer", 1)
    assert incident["lost_steps"] <= ROUND_STEPS

    job.wait_step(35)
    _, victim = stop(job)
    for slot in memory(job, 1).glob("snap-*"):
        slot.unlink()
    kill(victim)
    incident = job.recovered(2)
    assert incident["restored_from"] == "peer"
    assert incident["lost_steps"] <= ROUND_STEPS

    assert job.wait(120)["state"] == "SUCCEEDED"
    assert len(job.messages("Recovered", "from other nodes' memory")) == 2
    assert weights(job) == uninterrupted
    job.assert_nothing_left()
