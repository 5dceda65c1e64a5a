"""Gives the simulated cluster a past, so that pages have much to show: costs, incidents, sick nodes, and one very long job."""

from __future__ import annotations

import random
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from metric_history import record
from pydantic_core import to_json
from simulated import GPUS, JOB_NODES, Cluster, spec
from sqlalchemy import Connection, Table, insert, select, update

from orchestrator.adapters.db.engine import open_engine, write_transaction
from orchestrator.adapters.db.rows import encode_row
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.db.tables import ATTEMPTS, CHECKPOINTS, EVENTS, INCIDENTS, JOBS, MEMBERS, NODES, PERIODS
from orchestrator.core.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.core.model.experiment_state import ExperimentMember, ExperimentState, MemberStatus
from orchestrator.core.model.periods import HOUR, HardwareShare, LedgerPeriod
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.core.nodes.plan import NodePlanInput, plan_nodes
from orchestrator.core.nodes.records import DAY
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.spec.sweep_values import member_spec
from orchestrator.services.jobs.submission import new_job_id
from workers.contract.health import Condition, ConditionStatus, GpuUsage, HealthAction, HealthReport, Severity, Usage
from workers.contract.messages import FailureClass, FollowUp, Incident, Outcome
from workers.contract.timesheet import TIMED_BUCKETS

RUNNING_HOURS, INCIDENTS_EACH = 48, 10  # of each running job
LONG_ATTEMPTS, STEPS, LOG_LINES = 300, 100_000, 2000  # of the long job; lines per rank
SICK = 60  # nodes, more than a page
BUCKETS = {str(bucket): 0.0 for bucket in TIMED_BUCKETS} | {"productive": HOUR - 100, "recovery": 100.0}


def add_past(url: str, storage: Path) -> str:
    """Extend a database from ``simulated.fill``. Return the id of the long job."""
    engine = open_engine(url)
    store = SqlStore(engine)
    jobs, attempts = store.open_jobs()
    *running, long = [job for job in jobs if job.id in attempts]
    _sicken(store)
    with write_transaction(engine) as connection:
        ended = connection.execute(select(JOBS.c.id).where(JOBS.c.ended_at.is_not(None))).scalars()
        periods = [_hour(job_id, 1, 0) for job_id in ended] + [_hour(job.id, 1, n) for job in running for n in range(RUNNING_HOURS)]
        connection.execute(insert(PERIODS), periods)
        _insert(connection, INCIDENTS, [_incident(job, 1, n) for job in running for n in range(INCIDENTS_EACH)])
        for number, job in enumerate([*running, long]):
            with_goal = replace(job, spec=JobSpec.model_validate(spec(number) | {"success": {"steps": 2 * STEPS}}), step=STEPS)
            connection.execute(update(JOBS).where(JOBS.c.id == job.id).values(encode_row(JOBS, with_goal)))
        _lengthen(connection, long, attempts[long.id])
        usage = Usage(40, 60, 900, tuple(GpuUsage(index, "NVIDIA H100", random.uniform(60, 100), 80, 70, 600) for index in range(GPUS)))
        connection.execute(update(NODES).values(usage=to_json(usage).decode()))
    engine.dispose()
    _write_files(storage, long)
    return long.id


def add_sweep(url: str, members: int) -> str:
    """Add a sweep in which all members but the last one rest at the first rung. Return its id."""
    halving = {"parameters": {"X": {"range": [0, members]}}, "metric": {"name": "loss"}, "halving": {"min_steps": 100}}
    given = JobSpec.model_validate(spec(0) | {"name": "sweep", "success": {"steps": STEPS}, "sweep": halving})
    state, at = ExperimentState(members + 1, members, counts={JobState.SUSPENDED: members}), time.time() - HOUR
    sweep = Job(new_job_id(), given.name, given, JobState.RUNNING, "Training", "", at, started_at=at, set_state=state)
    jobs = [
        Job(new_job_id(), own.name, own, JobState.SUSPENDED, "AtRung", "", at, member_of=sweep.id, step=100, stop_at=100, attempt=1)
        for own in (member_spec(given, number) for number in range(members))
    ]
    scored = (
        ExperimentMember(number, job.name, job.id, MemberStatus.SETTLED, step=100, score=random.random()) for number, job in enumerate(jobs)
    )
    engine = open_engine(url)
    with write_transaction(engine) as connection:
        _insert(connection, JOBS, [sweep, *jobs])
        events = (JobEvent(job.id, at + n, "Failure", "a line of its history") for job in jobs for n in range(10))
        connection.execute(insert(EVENTS), [encode_row(EVENTS, event) | {"member_of": sweep.id} for event in events])
        connection.execute(insert(MEMBERS), [encode_row(MEMBERS, member) | {"set_id": sweep.id} for member in scored])
        connection.execute(insert(PERIODS), [_hour(job.id, 1, LONG_ATTEMPTS - 2) | {"member_of": sweep.id} for job in jobs])
    engine.dispose()
    return sweep.id


def _insert(connection: Connection, table: Table, values: list[Any]) -> None:
    connection.execute(insert(table), [encode_row(table, value) for value in values])


def _at(hour: int) -> float:
    return time.time() - (LONG_ATTEMPTS - hour) * HOUR


def _hour(job_id: str, attempt: int, number: int) -> dict[str, Any]:
    period = LedgerPeriod(number, _at(number), (HardwareShare(JOB_NODES * GPUS, JOB_NODES * GPUS),), steps=STEPS // LONG_ATTEMPTS)
    return encode_row(PERIODS, period) | BUCKETS | {"job_id": job_id, "attempt": attempt, "name": job_id, "day": period.start // DAY * DAY}


def _incident(job: Job, attempt: int, hour: int) -> Incident:
    at, step = _at(hour + 1), (hour + 1) * STEPS // LONG_ATTEMPTS
    return Incident(
        job.id, attempt, hour, at, "signal", FailureClass.INFRASTRUCTURE, "rank 3 was killed by SIGKILL", FollowUp.RESTART, blamed_rank=3,
        excerpt="one of the last lines of its log\n" * 50, last_step=step, resumed_step=step, lost_steps=0,
        phases_ms={"detect": 1000, "launch": 9000}, recovery_seconds=10, recovered_at=at + 10,
    )  # fmt: skip


def _lengthen(connection: Connection, job: Job, attempt: Attempt) -> None:
    """Put attempts of one hour before the job's current one."""
    hours, last = range(LONG_ATTEMPTS - 1), LONG_ATTEMPTS - 1
    connection.execute(update(JOBS).where(JOBS.c.id == job.id).values(attempt=LONG_ATTEMPTS, created_at=_at(0), started_at=_at(0)))
    connection.execute(update(ATTEMPTS).where(ATTEMPTS.c.job_id == job.id).values(number=LONG_ATTEMPTS, created_at=_at(last)))
    lost = replace(attempt, state=AttemptState.ENDED, outcome=Outcome.LOST)
    _insert(connection, ATTEMPTS, [replace(lost, number=n + 1, created_at=_at(n), started_at=_at(n), ended_at=_at(n + 1)) for n in hours])
    _insert(connection, INCIDENTS, [_incident(job, n + 1, n) for n in hours])
    _insert(connection, EVENTS, [JobEvent(job.id, _at(n), "Progress", "a line of its history") for n in hours for _ in range(10)])
    _insert(connection, CHECKPOINTS, [TrackedCheckpoint(job.id, n + 1, n, n, f"/step-{n}", 10**9, 16, 16, _at(n), 5.0) for n in hours])
    connection.execute(insert(PERIODS), [_hour(job.id, n + 1, n) for n in hours])


def _sicken(store: SqlStore) -> None:
    now, nodes = time.time(), Cluster({}, full=True).nodes()
    fault = Condition(
        "RowRemapPending", "GPU 3", ConditionStatus.TRUE, "RowRemapPending", "GPU 3 must replace a faulty row of its memory.", now,
        Severity.CRITICAL, HealthAction.CORDON, "Reset the GPU or reboot the node when its jobs have ended.", latched=True,
    )  # fmt: skip
    reports = {node.name: HealthReport((fault,), "", now) for node in nodes[:SICK]}
    store.nodes.save(plan_nodes(NodePlanInput({}, nodes, reports=reports), now), None)


def _write_files(storage: Path, job: Job) -> None:
    home = storage / "jobs" / job.id
    record(storage, home, STEPS)
    logs = home / "logs" / f"a{LONG_ATTEMPTS}" / "g0"
    logs.mkdir(parents=True)
    for rank in range(JOB_NODES * GPUS):
        lines = (f"step {step} loss {random.random():.6f} lr 3.0e-04 grad_norm 0.91 tokens/s 412000\n" for step in range(LOG_LINES))
        (logs / f"rank-{rank}.log").write_text("".join(lines))
