"""Writes the history of a long job into a server's database and storage."""

from dataclasses import replace
from typing import Any

import numpy as np

from keepstep.protocol.report import RankPhase, Source, StepTimes
from orchestrator.costs.model import HOUR, HardwareShare, LedgerPeriod, extend_periods, scale_buckets
from orchestrator.costs.rules.booking import GpuSeconds
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.pace import JobPace, ProgressTotals
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.service.submission import new_job_id
from tests.api.conftest import Running
from tests.orchestrator import make
from workers.contract.messages import Bucket, CheckpointRecord, FailureClass, FollowUp, Incident, Outcome, RankReport, RankState
from workers.metrics.history import SegmentStore
from workers.metrics.segment import build_series

STEPS, LENGTH_S, GPUS = 1000, 3600, 100  # of each attempt
SHARES = {Bucket.PRODUCTIVE: 0.72, Bucket.COMMUNICATION: 0.1, Bucket.DATA_WAIT: 0.14, Bucket.RECOVERY: 0.03, Bucket.STARTUP: 0.01}


def rank(number: int, node: str = "gpu", **changes: Any) -> RankReport:
    """Rank 22 is slow."""
    times = StepTimes(100, 360, data_wait=5, communication=5 if number == 22 else 80 + number * 7 % 11)
    report = RankReport(number, number // 8, f"{number // 8:056x}", number % 8, 0, 1, RankState.RUNNING, RankPhase.STEP, times=times)
    return replace(report, **{"node_name": f"{node}-{number // 8}", "recent_times": times, "reports_steps": True, **changes})


def incident(at: float = make.NOW, **changes: Any) -> Incident:
    hang = Incident(
        "job-a", 1, 0, at, "hang", FailureClass.INFRASTRUCTURE, "no step for 26 s", FollowUp.RESTART, blamed_rank=1, lost_steps=3,
        restored_from=Source.MEMORY, recovery_seconds=36, recovered_at=at + 36,
        phases_ms={"detect": 26471, "stop": 1204, "launch": 2188, "restore": 3406, "first_step": 2731},
    )  # fmt: skip
    return replace(hang, **changes)


def store_trained_job(server: Running, attempts: int = 2, ranks: int = 32, text: str = "gpu", **changes: Any) -> Job:
    """Save a job that is half done, with an incident and a checkpoint in each attempt. ``text`` goes wherever a user can put text."""
    store, start, steps = server.control.store, server.control.clock.now() - attempts * LENGTH_S, attempts * STEPS
    spec = make.spec(name=text, command=[text], labels={"team": text}, success={"steps": 2 * steps}, resources={"nodes": 4})
    progress = ProgressTotals(steps, attempts * LENGTH_S)
    job = make.job(JobState.RUNNING, new_job_id(), spec=spec, created_at=start, started_at=start, attempt=attempts, reason="Training")
    job = replace(job, **{"step": steps, "best_step": steps, "metrics": {"loss": 2.281}, "pace": JobPace(progress, progress), **changes})
    store.add_job(job, JobEvent(job.id, start, "Queued", text), None, "")
    for number in range(1, attempts + 1):
        reports = tuple(rank(each, text, step=steps) for each in range(ranks if number == attempts else 2))
        job = store.save_update(_attempt(job, number, reports, text), server.control.lease.require())
    every = np.linspace(1, steps, min(steps, 20_000)).round()
    loss = 2 + 9 / (every + 50) ** 0.3 + np.random.default_rng(0).normal(0, 0.04, len(every))
    metrics = {"loss": loss, text: np.where(every > 0.9 * steps, np.nan, every)}
    series = {name: build_series(every, start + every * LENGTH_S / STEPS, values) for name, values in metrics.items()}
    SegmentStore(str(server.state_dir / "storage" / "jobs" / job.id)).write(1, 0, 1, series)
    return job


def _attempt(job: Job, number: int, ranks: tuple[RankReport, ...], text: str) -> JobUpdate:
    start, step = job.created_at + (number - 1) * LENGTH_S, number * STEPS
    attempt = make.attempt(number=number, job_id=job.id, created_at=start, started_at=start + 36, ranks=ranks, message=text)
    if number < job.attempt:
        attempt = replace(attempt, state=AttemptState.ENDED, outcome=Outcome.LOST, ended_at=start + LENGTH_S - 60)
    texts = dict.fromkeys(("evidence", "hint", "excerpt", "action_reason", "blamed_node_name"), text)
    stacks = {each: f"process {each} (S)\n  main thread\n    {text if each == 1 else 'all_reduce'} (train.py:8)" for each in range(4)}
    failed_at = start + (LENGTH_S - 36) / 2  # centered, so it gets its attempt's recovery wherever a full hour cuts the periods
    failure = incident(failed_at, job_id=job.id, attempt=number, generation=number, last_step=step - 500, stacks=stacks, **texts)
    saved = CheckpointRecord(job.id, number, number, step - 100, f"/{job.id}/{step}", 97 * 10**9, 1, len(ranks), start + 0.9 * LENGTH_S, 12)
    periods = extend_periods([LedgerPeriod(0, start, (HardwareShare(GPUS, 0),))], start + LENGTH_S, STEPS)
    booked = tuple(replace(period, buckets=scale_buckets(SHARES, period.seconds)) for period in periods)
    return JobUpdate(
        job, attempt, (JobEvent(job.id, start, "Starting", f"attempt {number} on {text}"),), (failure,), (saved,), periods=booked
    )


def store_events(server: Running, job: Job, *events: tuple[str, str, int]) -> Job:
    """Save events, given as (reason, message, generation)."""
    now = server.control.clock.now()
    saved = tuple(JobEvent(job.id, now, reason, text, attempt=job.attempt, generation=generation) for reason, text, generation in events)
    return server.control.store.save_update(JobUpdate(job, None, saved), server.control.lease.require())


def add_capacity(server: Running, hours: int, **gpus: int) -> None:
    """Record that the cluster had these GPUs in the last full ``hours``."""
    seconds = GpuSeconds(**{name: count * HOUR for name, count in gpus.items()}, watched=HOUR)
    for back in range(1, hours + 1):
        server.control.store.capacity.add(server.control.clock.now() - HOUR * back, {(): seconds})
