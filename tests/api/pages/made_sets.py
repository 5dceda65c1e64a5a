"""Sweeps that have ended, in a server without a cluster."""

from __future__ import annotations

import time
from dataclasses import replace

import numpy as np

from orchestrator.core.actions import JobUpdate
from orchestrator.core.model.states import JobState
from tests.api.conftest import Running
from workers.metrics.history import SegmentStore
from workers.metrics.series import build_series


def swept(server: Running, text: str = "tune") -> str:
    """Return the id of a sweep over LR = 10, 2 and 0.5, in which 2 is the best. ``text`` goes wherever a user can put text."""
    sweep = {"parameters": {"LR": [10, 2, 0.5], "NOTE": [text]}, "metric": {"name": text}}
    job_id, control, steps = server.submit(name=text, sweep=sweep)["id"], server.control, np.arange(1.0, 201)
    control.set_loop.once()
    for job in control.store.open_jobs()[0]:
        if job.member_of == job_id:
            loss = build_series(steps, steps, abs(float(job.spec.env["LR"]) - 2) + 9 / steps)
            SegmentStore(str(server.state_dir / "storage" / "jobs" / job.id)).write(1, 0, 1, {text: loss})
            ended = replace(job, state=JobState.SUCCEEDED, step=200, ended_at=control.clock.now())
            control.store.save_update(JobUpdate(ended, None), control.leadership.require())
    deadline = time.monotonic() + 60
    while control.set_loop.once():
        assert time.monotonic() < deadline
    return str(job_id)
