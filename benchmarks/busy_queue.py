"""Times the decisions of one pass of the control loop in a full cluster with a long queue, without database and Ray.

    python benchmarks/busy_queue.py --nodes 1000 --jobs 10000

Ten projects have equal quotas, but three of them hold all GPUs. So every pass searches for victims.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TypeVar
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[1]))

from api.server.serve import YOUNG_OBJECTS
from orchestrator.core.claims import Turn
from orchestrator.core.group_spec import roots
from orchestrator.core.model import Attempt, GroupView, Job, Node, NodeState, Presence, World
from orchestrator.core.plan import plan
from orchestrator.core.projects import ANY_TYPE, DEFAULT_PROJECT, Project
from orchestrator.core.scheduling import queue
from orchestrator.core.scheduling.contenders import Rules
from orchestrator.core.scheduling.scheduler import schedule
from orchestrator.core.spec import JobSpec
from orchestrator.core.states import AttemptState, JobState
from workers.contract.messages import GroupPhase, GroupReport, NodePlace, NodeReport

T = TypeVar("T")
NOW = 2e9
PROJECTS = "abcdefghij"


@cache
def spec(nodes: int, gpus: int, priority: int) -> JobSpec:
    fields = {"resources": {"nodes": nodes, "gpus_per_node": gpus}, "priority": priority, "preemptible": True}
    return JobSpec.model_validate({"name": "train", "framework": "pytorch", "command": ["train"], **fields})


def full_cluster(nodes: int, waiting: int, quotas: bool = True) -> World:
    dice, jobs, attempts, groups = random.Random(0), list[Job](), {}, {}

    def add(state: JobState, project: str, given: JobSpec) -> Job:
        owner = project if quotas else DEFAULT_PROJECT
        jobs.append(Job(f"job-{len(jobs):012}", "train", given, state, "Submitted", "", NOW - 9e4 + len(jobs), project=owner))
        return jobs[-1]

    for number in range(nodes):
        job = add(JobState.RUNNING, dice.choice(PROJECTS[:3]), spec(1, 8, 60))
        jobs[-1] = replace(job, attempt=1, turn=Turn(trains_since=NOW - 1000))
        place = (NodePlace(0, f"n{number}"),)
        attempts[job.id] = Attempt(job.id, 1, AttemptState.ACTIVE, place, 1, 8, 2, created_at=NOW - 1000, report_version=1)
        report = GroupReport(job.id, 1, 1, 0, GroupPhase.RUNNING, "Training", "", nodes=NodeReport(frozenset({0}), 1))  # type: ignore[arg-type]
        groups[job.id, 1] = GroupView(Presence.PRESENT, report)
    for _ in range(waiting):
        size = dice.choices(((1, 1), (1, 2), (1, 4), (1, 8), (2, 8), (4, 8)), (55, 12, 12, 14, 5, 2))[0]
        add(JobState.PENDING, dice.choice(PROJECTS), spec(*size, dice.choice((40, 50, 60))))
    machines = tuple(Node(f"n{number}", f"n{number}", "", NodeState.READY, 96, 8, 1024, 95, 0, 1022) for number in range(nodes))
    projects = {name: Project(name, {ANY_TYPE: 8 * nodes // len(PROJECTS)}) for name in PROJECTS if quotas}
    return World(tuple(jobs), attempts, groups, machines, rules=Rules(projects=projects))


def timed(function: Callable[..., T], seconds: list[float]) -> Callable[..., T]:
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
        with mock.patch.object(queue, "schedule", timed(schedule, in_scheduler)):
            decided = timed(plan, in_all)(world, NOW + number, roots("/storage"))
        assert not decided.broken, decided.broken
        world = replace(world, jobs=tuple(step.job for step in decided.steps))
    claims = sum(job.turn.claim is not None for job in world.jobs)
    medians = {"scheduler_s": statistics.median(in_scheduler), "all_rules_s": statistics.median(in_all)}
    return medians | {"longest_scheduler_s": max(in_scheduler), "longest_all_rules_s": max(in_all), "claims": claims}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--jobs", type=int, default=10_000, help="waiting ones")
    parser.add_argument("--passes", type=int, default=15)
    parser.add_argument("--no-quotas", action="store_true", help="one project, in which no waiting job is ahead of a running one")
    args = parser.parse_args()
    print(json.dumps(measure(args.nodes, args.jobs, args.passes, not args.no_quotas)))
