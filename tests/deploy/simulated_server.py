"""A simulated cluster with a thousand nodes that answers at once, and a complete control plane for it in its own process.

It gives the dashboard data to show. Every group trains. With ``grows``, each look at a group finds one more step of every rank and one more
event; otherwise nothing changes.
"""

import asyncio
import multiprocessing
import os
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import uvicorn
from sqlalchemy import insert

from api.server import serve
from api.server.app import create_app
from keepstep.protocol.report import RankPhase
from orchestrator.bootstrap import assemble_control_plane
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.service import CostService
from orchestrator.database.engine import open_engine, write_transaction
from orchestrator.database.leases import take_lease
from orchestrator.database.rows import encode_row
from orchestrator.database.schema import upgrade_schema
from orchestrator.database.tables import ATTEMPTS, EVENTS, JOBS, LABELS
from orchestrator.jobs.model.entities import Attempt, GroupPresence, GroupView, Job, JobEvent
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.orchestrator.nodes.fleet import fault
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.health import GpuUsage, HealthReport, Usage
from workers.contract.messages import (
    FailureClass,
    FollowUp,
    GroupEvent,
    GroupPhase,
    GroupReport,
    Incident,
    NodePlace,
    Outcome,
    RankReport,
    RankState,
)
from workers.contract.secrets import Secrets
from workers.system.clock import SteadyClock

Key = tuple[str, int]
TOKEN = "benchmark-token-of-enough-length"
NODES, GPUS, CPUS, MEMORY_GB = 1000, 8, 64.0, 512.0
JOB_NODES = 2  # per running job, so that 500 jobs fill the cluster
TEAMS = 20
RECENT_EVENTS = 10  # events per report


class Cluster:
    """Implements the ports Groups and Nodes. With ``full``, other programs occupy all GPUs."""

    def __init__(self, groups: dict[Key, tuple[NodePlace, ...]], *, full: bool) -> None:
        self._groups, self._full, self._looks, self.grows = groups, full, 0, False
        self.failed_at: float | None = None

    def observe(self, keys: Sequence[Key], fence: int | None) -> dict[Key, GroupView]:
        self._looks += self.grows
        return {key: self._view(key) for key in keys}

    def _view(self, key: Key) -> GroupView:
        nodes = self._groups.get(key)
        if nodes is None:
            return GroupView(GroupPresence.ABSENT)
        report = _report(key, nodes, 1 + self._looks)
        if self.failed_at is not None:
            crash = Incident(*key, 0, self.failed_at, "signal", FailureClass.UNKNOWN, "", FollowUp.RESTART, lost_steps=1)
            report = replace(report, incidents=(replace(crash, recovered_at=self.failed_at + 1, recovery_seconds=1.0),))
        return GroupView(GroupPresence.PRESENT, report)

    def existing(self) -> set[Key]:
        return set(self._groups)

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        self._groups[spec.job_id, spec.attempt] = spec.nodes

    def assign(self, spec: GroupSpec, assignment: Assignment, secrets: Secrets, fence: int) -> None:
        if assignment.end:
            self.remove(spec.job_id, spec.attempt, fence)

    def remove(self, job_id: str, attempt: int, fence: int) -> bool:
        self._groups.pop((job_id, attempt), None)
        return True

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        raise ValueError("the simulated cluster has no drills")

    def nodes(self) -> tuple[Node, ...]:
        taken = {place.node_id for nodes in self._groups.values() for place in nodes}
        return tuple(_node(number, free=not self._full and node_id(number) not in taken) for number in range(NODES))


def busy_gpu(job_id: str) -> Usage:
    return Usage(gpus=(GpuUsage(0, "H100", 90, 50, 70, job_id=job_id),))


def node_id(number: int) -> str:
    return f"{number:056x}"


def _node(number: int, *, free: bool) -> Node:
    share = (CPUS, GPUS, MEMORY_GB) if free else (CPUS - GPUS, 0, MEMORY_GB / 2)
    return Node(node_id(number), f"node-{number}", "10.0.0.1", NodeState.READY, CPUS, GPUS, MEMORY_GB, *share)


def _report(key: Key, nodes: tuple[NodePlace, ...], look: int) -> GroupReport:
    now = time.time()
    ranks = tuple(
        RankReport(
            rank=place.index * GPUS + local, node_index=place.index, node_id=place.node_id, local_rank=local, generation=0,
            pid=1000 + local, state=RankState.RUNNING, phase=RankPhase.STEP, phase_at=now - look, step=look, step_at=now, step_seconds=0.2,
            reports_steps=True, started_at=now - look, node_name=place.name,
        )
        for place in nodes
        for local in range(GPUS)
    )  # fmt: skip
    events = tuple(GroupEvent(seq, now, "StageStarted", f"step {seq}", 0) for seq in range(max(1, look - RECENT_EVENTS), look + 1))
    return GroupReport(
        key[0], key[1], look, 0, GroupPhase.RUNNING, "Training", "trains", ranks, step=look, best_step=look, metrics={"loss": 1 / look},
        events=events, started_at=now - look,
    )  # fmt: skip


# Initial contents of the database


def fill(url: str, ended: int, running: int, pending: int) -> None:
    """Fill the database with jobs in these states, and with matching histories."""
    engine = open_engine(url)
    upgrade_schema(engine)
    now = time.time()
    jobs = [_job(number, now - 1e6 + number) for number in range(ended + running + pending)]
    attempts: list[Attempt] = []
    for number in range(ended):
        jobs[number] = replace(jobs[number], state=JobState.SUCCEEDED, reason="Completed", attempt=1, generation=0, step=500, ended_at=now)
        attempts.append(_attempt(jobs[number], number, AttemptState.ENDED))
    for number in range(running):
        job = replace(jobs[ended + number], state=JobState.RUNNING, reason="Training", attempt=1, generation=0, step=1, started_at=now)
        jobs[ended + number] = job
        attempts.append(_attempt(job, number, AttemptState.ACTIVE))
    events = [JobEvent(job.id, job.created_at + n, "Queued", f"line {n} of its history") for job in jobs for n in range(10)]
    labels = [{"job_id": job.id, "key": key, "value": text} for job in jobs for key, text in job.spec.labels.items()]
    with write_transaction(engine) as connection:
        connection.execute(insert(JOBS), [encode_row(JOBS, job) for job in jobs])
        connection.execute(insert(LABELS), labels)
        if attempts:
            connection.execute(insert(ATTEMPTS), [encode_row(ATTEMPTS, attempt) for attempt in attempts])
        connection.execute(insert(EVENTS), [encode_row(EVENTS, event) for event in events])
    engine.dispose()


def spec(number: int) -> dict[str, Any]:
    """Return the spec of a job that needs two whole nodes."""
    resources = {"nodes": JOB_NODES, "processes_per_node": GPUS, "gpus_per_node": GPUS, "cpus_per_node": GPUS, "memory_gb": 64}
    labels = {"team": f"team-{number % TEAMS}", "run": f"run-{number}"}
    return {
        "name": f"job {number}",
        "framework": "plain",
        "command": ["python", "/code/train.py"],
        "resources": resources,
        "labels": labels,
    }


def _job(number: int, at: float) -> Job:
    digits = "abcdefghijklmnopqrstuvwxyz234567"
    name = "job-aaaaaaaa" + "".join(digits[number >> shift & 31] for shift in (15, 10, 5, 0))
    parsed = JobSpec.model_validate(spec(number))
    return Job(name, parsed.name, parsed, JobState.PENDING, "Queued", "waits for the scheduler", at)


def _attempt(job: Job, number: int, state: AttemptState) -> Attempt:
    nodes = tuple(NodePlace(index, node_id((JOB_NODES * number + index) % NODES)) for index in range(JOB_NODES))
    ranks = _report((job.id, 1), nodes, 1).ranks
    outcome = Outcome.SUCCEEDED if state is AttemptState.ENDED else None
    need = job.spec.resources
    return Attempt(
        job.id, 1, state, nodes, need.cpus_per_node, need.gpus_per_node, need.memory_gb, job.created_at, generation=0, ranks=ranks,
        outcome=outcome,
    )  # fmt: skip


# The control plane


@dataclass
class Server:
    """A server in its own process."""

    port: int
    _orders: Connection

    def start_reconciler(self) -> None:
        """Start the reconciler's own loop, and let groups grow."""
        self._ask(("work",))

    def report_failures(self) -> None:
        """Let each group report a failure that it has recovered from."""
        self._ask(("fail",))

    def add_node_warning(self) -> None:
        """Give one node a warning, and a sample of its GPUs. Call this before ``start_reconciler``."""
        self._ask(("sicken",))

    def _ask(self, order: tuple[Any, ...]) -> Any:
        self._orders.send(order)
        return self._orders.recv()


@contextmanager
def serving(url: str, folder: Path, *, full: bool = False) -> Iterator[Server]:
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_serve, args=(url, str(folder), full, theirs))
    process.start()
    try:
        yield Server(ours.recv(), ours)
        ours.send(("end",))
        process.join(20)
    finally:
        process.kill()
        process.join()


def _serve(url: str, storage: str, full: bool, orders: Connection) -> None:
    engine, clock = open_engine(url), SteadyClock()
    store = SqlStore(engine)
    _, attempts = store.open_jobs()
    cluster = Cluster({(a.job_id, a.number): a.nodes for a in attempts.values()}, full=full)
    costs = CostService(store, clock, [Price(gpu_hour=2.5, cpu_hour=0.04)])
    control = assemble_control_plane(
        store, cluster, cluster, clock, storage, threading.Event(), take_lease(engine, "simulated"), lambda make: (), costs=costs
    )
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    server = uvicorn.Server(serve.build_uvicorn_config(create_app(control, TOKEN), timeout_keep_alive=60))
    serve.stay_responsive()
    threading.Thread(target=lambda: asyncio.run(server.serve(sockets=[listener])), daemon=True).start()
    orders.send(listener.getsockname()[1])
    while True:
        match orders.recv():
            case ("work",):
                cluster.grows = True
                control.reconciler.start()
                orders.send(None)
            case ("sicken",):
                reports = {"node-0": HealthReport((fault("warn"),), "", clock.now())}
                store.nodes.save(plan_nodes(NodePlanInput(store.nodes.records(), cluster.nodes(), reports=reports), clock.now()), None)
                store.nodes.save_usage({"node-0": busy_gpu(next(iter(attempts)))}, control.lease.require(), clock.now())
                orders.send(None)
            case ("fail",):
                cluster.failed_at = time.time()
                orders.send(None)
            case _:
                os._exit(0)
