"""Times one pass of the control loop in a full cluster with a long queue: its decisions, and all of it with a database. No Ray.

    python benchmarks/busy_queue.py --nodes 1000 --jobs 10000

Ten projects have equal quotas, but three of them hold all GPUs. So every pass searches for victims.
"""

import argparse
import gc
import json
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from sqlalchemy import Engine, event, insert

from orchestrator.jobs.model.states import Stop, StopCause

sys.path.insert(0, str(Path(__file__).parents[1]))

from api.server.serve import YOUNG_OBJECTS
from orchestrator.accounts.model import ANY_TYPE, DEFAULT_PROJECT, Project
from orchestrator.bootstrap import assemble_control_plane
from orchestrator.database.engine import open_engine, write_transaction
from orchestrator.database.leases import take_lease
from orchestrator.database.rows import encode_row
from orchestrator.database.schema import upgrade_schema
from orchestrator.database.tables import ATTEMPTS, JOBS
from orchestrator.database.tables import PROJECTS as PROJECT_TABLE
from orchestrator.jobs.model.entities import Attempt, ClusterView, GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.group_spec import build_storage_layout
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.scheduling.model import SchedulerConfig, SchedulingStatus
from orchestrator.scheduling.rules import queue
from orchestrator.scheduling.rules.scheduler import schedule_jobs
from workers.contract.messages import GroupPhase, GroupReport, NodePlace, NodeReport

NOW = 2e9
PROJECTS = "abcdefghij"
KINDS = ("queued", "suspended", "awaiting")


@cache
def spec(nodes: int, gpus: int, priority: int) -> JobSpec:
    fields = {"resources": {"nodes": nodes, "gpus_per_node": gpus}, "priority": priority, "preemptible": True}
    return JobSpec.model_validate({"name": "train", "framework": "pytorch", "command": ["train"], **fields})


def full_cluster(nodes: int, waiting: int, quotas: bool = True) -> ClusterView:
    dice, jobs, attempts, groups = random.Random(0), list[Job](), {}, {}

    def add(state: JobState, project: str, given: JobSpec) -> Job:
        owner = project if quotas else DEFAULT_PROJECT
        jobs.append(Job(f"job-{len(jobs):012}", "train", given, state, "Queued", "", NOW - 9e4 + len(jobs), project=owner))
        return jobs[-1]

    for number in range(nodes):
        job = add(JobState.RUNNING, dice.choice(PROJECTS[:3]), spec(1, 8, 60))
        jobs[-1] = replace(job, attempt=1, scheduling=SchedulingStatus(trains_since=NOW - 1000))
        place = (NodePlace(0, f"n{number}"),)
        attempts[job.id] = Attempt(job.id, 1, AttemptState.ACTIVE, place, 1, 8, 2, created_at=NOW - 1000, report_version=1)
        report = GroupReport(job.id, 1, 1, 0, GroupPhase.RUNNING, "Training", "", nodes=NodeReport(frozenset({0}), 1))  # type: ignore[arg-type]
        groups[job.id, 1] = GroupView(GroupPresence.PRESENT, report)
    for _ in range(waiting):
        size = dice.choices(((1, 1), (1, 2), (1, 4), (1, 8), (2, 8), (4, 8)), (55, 12, 12, 14, 5, 2))[0]
        add(JobState.PENDING, dice.choice(PROJECTS), spec(*size, dice.choice((40, 50, 60))))
    machines = tuple(Node(f"n{number}", f"n{number}", "", NodeState.READY, 96, 8, 1024, 95, 0, 1022) for number in range(nodes))
    projects = {name: Project(name, {ANY_TYPE: 8 * nodes // len(PROJECTS)}) for name in PROJECTS if quotas}
    return ClusterView(tuple(jobs), attempts, groups, machines, scheduler_config=SchedulerConfig(projects=projects))


def timed[T](function: Callable[..., T], seconds: list[float]) -> Callable[..., T]:
    def call(*arguments: object) -> T:
        began, result = time.process_time(), function(*arguments)
        seconds.append(time.process_time() - began)
        return result

    return call


def measure(nodes: int, waiting: int, passes: int, quotas: bool = True) -> dict[str, float]:
    """Return CPU seconds. Each pass sees what the earlier ones have decided, but no victim leaves."""
    world, in_scheduler, in_all = full_cluster(nodes, waiting, quotas), list[float](), list[float]()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)  # as the server does
    for number in range(passes):
        with mock.patch.object(queue, "schedule_jobs", timed(schedule_jobs, in_scheduler)):
            decided = timed(plan_jobs, in_all)(world, NOW + number, build_storage_layout("/storage"))
        assert not decided.broken, decided.broken
        saved = {step.job.id: step.job for step in decided.updates}
        world = replace(world, jobs=tuple(saved.get(job.id, job) for job in world.jobs))
    claims = sum(job.scheduling.claim is not None for job in world.jobs)
    medians = {"scheduler_s": statistics.median(in_scheduler), "all_rules_s": statistics.median(in_all)}
    return medians | {"longest_scheduler_s": max(in_scheduler), "longest_all_rules_s": max(in_all), "claims": claims}


class StillCluster:
    """Implements the ports Groups and Nodes for a world in which nothing moves."""

    def __init__(self, world: ClusterView) -> None:
        self._world = world

    def observe(self, keys: Sequence[tuple[str, int]], fence: int | None) -> dict[tuple[str, int], GroupView]:
        return {key: self._world.groups[key] for key in keys}

    def existing(self) -> set[tuple[str, int]]:
        return set(self._world.groups)

    def nodes(self) -> tuple[Node, ...] | None:
        return self._world.nodes

    def assign(self, *request: object) -> None:
        """No victim leaves."""


def set_aside(world: ClusterView, kind: str) -> ClusterView:
    """Return the world with its waiting jobs changed to one of ``KINDS``."""
    running = [job for job in world.jobs if job.attempt]
    waiting = [job for job in world.jobs if not job.attempt]
    fields = spec(1, 1, 50).model_dump(mode="json", exclude_unset=True)
    if kind == "suspended":
        waiting = [replace(job, state=JobState.SUSPENDED, reason="Suspended", stop=Stop(StopCause.SUSPEND)) for job in waiting]
    elif kind == "awaiting":
        after = JobSpec.model_validate(fields | {"after": [{"job": running[0].id}]})
        waiting = [replace(job, spec=after, reason="WaitingForJob", awaits=(running[0].id,)) for job in waiting]
    return replace(world, jobs=(*running, *waiting))


def save_world(engine: Engine, world: ClusterView) -> None:
    upgrade_schema(engine)
    records = {JOBS: world.jobs, ATTEMPTS: world.attempts.values(), PROJECT_TABLE: world.scheduler_config.projects.values()}
    tables = {table: [encode_row(table, record) for record in found] for table, found in records.items()}
    for table, rows in tables.items():
        for first in range(0, len(rows), 1000):
            with write_transaction(engine) as connection:
                connection.execute(insert(table), rows[first : first + 1000])


def measure_with_database(nodes: int, waiting: int, passes: int, url: str | None = None, kind: str = "queued") -> dict[str, float]:
    """Return the median CPU seconds of the server's whole pass: observe, nodes, costs, plan and save. PostgreSQL's own time is left out.

    ``url``: of an empty database; None: SQLite. ``kind``: what the ``waiting`` jobs do, one of ``KINDS``."""
    world = set_aside(full_cluster(nodes, waiting), kind)
    in_pass, statements = list[float](), list[int]()
    with tempfile.TemporaryDirectory() as folder:
        engine = open_engine(url or f"sqlite:///{folder}/keepstep.db")
        save_world(engine, world)
        cluster: Any = StillCluster(world)
        clock: Any = SimpleNamespace(now=lambda: NOW + len(in_pass))
        lease, wake = take_lease(engine, "still"), threading.Event()
        control = assemble_control_plane(SqlStore(engine), cluster, cluster, clock, folder, wake, lease, lambda make: ())
        executed: list[str] = []
        event.listen(engine, "before_cursor_execute", lambda connection, cursor, statement, *rest: executed.append(statement))
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS)
        for _ in range(passes):
            executed.clear()
            timed(control.reconciler.once, in_pass)()
            statements.append(sum(not statement.startswith("BEGIN") for statement in executed))
        control.reconciler.stop()
        engine.dispose()
    assert (control.reconciler.work.passes, control.reconciler.errors) == (passes, 0)
    figures = {"with_database_s": in_pass, "statements": statements}
    return {name: statistics.median(values) for name, values in figures.items()} | {"first_with_database_s": in_pass[0]}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--jobs", type=int, default=10_000, help="waiting ones")
    parser.add_argument("--passes", type=int, default=15)
    parser.add_argument("--no-quotas", action="store_true", help="one project, in which no waiting job is ahead of a running one")
    parser.add_argument("--database-url", help="of an empty database; default: SQLite")
    parser.add_argument("--kind", choices=KINDS, default="queued", help="what the waiting jobs in the database do")
    args = parser.parse_args()
    figures = measure(args.nodes, args.jobs, args.passes, not args.no_quotas)
    if not args.no_quotas:
        figures |= measure_with_database(args.nodes, args.jobs, args.passes, args.database_url, args.kind)
    print(json.dumps(figures))
