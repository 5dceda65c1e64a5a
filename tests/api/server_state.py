"""Gives a server without a cluster the checkpoints, prices and job states that a test needs."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.writer import SnapshotWriter
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.service import CostService
from orchestrator.jobs.model.actions import JobUpdate
from tests.api.conftest import Running
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.messages import CheckpointRecord


@pytest.fixture
def job_and_checkpoints(server: Running) -> tuple[str, list[CheckpointRecord]]:
    """A job with checkpoints of steps 10 and 20."""
    job_id = server.submit()["id"]
    return job_id, store_checkpoints(server, job_id, [10, 20], 70_000)


def store_checkpoints(server: Running, job_id: str, steps: list[int], numbers: int, **parts: Any) -> list[CheckpointRecord]:
    """Checkpoints of ``steps`` with so many numbers of 8 bytes each, and further ``parts``."""
    shm, storage = server.state_dir / "shm", str(server.state_dir / "storage" / "jobs" / job_id)
    shm.mkdir(exist_ok=True)
    writer = SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0)
    records = []
    for step in steps:
        writer.write(step, {"w": np.arange(numbers) + step, **parts}, {"parts": {"lr": 0.5}}, pin=False)
        share = write_share(shm, storage, step, 1, 0, 0, 1, [0])
        records.append(commit_checkpoint(storage, job_id, 1, 0, step, 1, [share], 1.0, 2.0 + step))
    known = server.control.store.job(job_id)
    assert known is not None
    server.control.store.save_update(
        JobUpdate(replace(known, message="trains"), None, checkpoints=tuple(records)), server.control.lease.require()
    )
    return records


def set_prices(server: Running, *prices: Price) -> None:
    vars(server.control.services)["costs"] = CostService(server.control.store, server.control.clock, prices)
    server.control.services.jobs._costs = server.control.services.costs
    server.control.services.validator._costs = server.control.services.costs


def change_job(server: Running, job_id: str, **facts: Any) -> None:
    control = server.control
    control.store.save_update(JobUpdate(replace(control.services.jobs.job(job_id), **facts), None), control.lease.require())
