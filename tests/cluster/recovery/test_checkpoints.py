"""Checkpoints of a real job: tested at once, really damaged, and then skipped during a restore."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from keepstep.snapshot.formats.slots import pinned_steps
from keepstep.system.process_tree import read_process_state
from tests.cluster.conftest import Server, wait_for
from tests.cluster.inspecting import assert_no_gap
from workers.system.processes import SHARED

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def stop_between_checkpoints(pids: list[int], shm: Path) -> bool:
    """Stop the ranks, unless all have pinned a step. That would become a checkpoint without them."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    wait_for("the ranks have stopped", lambda: all(read_process_state(pid) == "T" for pid in pids))
    if None in pinned_steps(shm, range(len(pids))).values():
        return True
    for pid in pids:
        os.kill(pid, signal.SIGCONT)  # or the wait for that checkpoint could count as a hang
    return False


def test_a_damaged_checkpoint_is_found_and_the_one_before_taken(server: Server) -> None:
    job = server.training(checkpoint={"every_steps": 50}, resources={"nodes": 1, "processes_per_node": 2})
    wait_for("two checkpoints", lambda: len(job.items("checkpoints")) >= 2)
    pids = [job.pid(0), job.pid(1)]
    (shm,) = {slot.parent for slot in SHARED.glob(f"*/{job.id}.*/snap-*")}
    wait_for("no checkpoint can follow", lambda: stop_between_checkpoints(pids, shm))
    answer = server.post(f"/jobs/{job.id}/drills", {"fault": "corrupt_checkpoint"})
    assert answer.status_code == 200, answer.text
    assert "was changed" in answer.json()["message"]
    damaged = int(answer.json()["message"].split()[1].rstrip(":"))
    for slot in SHARED.glob(f"*/{job.id}.*/snap-*"):
        os.truncate(slot, 5000)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    incident = job.recovered(1)
    assert incident["restored_from"] == "storage"
    # A busy machine skips some, and the next generation may have made them since.
    before = [c["step"] for c in job.items("checkpoints") if c["generation"] <= incident["generation"] and c["step"] < damaged]
    assert incident["resumed_step"] == max(before)
    assert job.messages("StateUnusable", "(found in ")
    assert job.messages("StateUnusable", "cannot be used")
    job.let_finish()
    ended = job.wait()
    assert ended["state"] == "SUCCEEDED"
    assert_no_gap(job, ended["step"])
