"""Replays a trace of jobs through the real scheduler, and prints how long they waited.

    python benchmarks/scheduler.py --trace jobs.csv --nodes 80 --order least_run_time --json

A trace is a CSV file with the columns submit_s, duration_s, gpus, and team if you use --quotas. Without --trace, the jobs are made up.
Nodes have 8 GPUs, and a larger job is split evenly. Every job can resume. A wait is the completion time less the duration.
"""

import argparse
import csv
import json
import math
import random
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1]))

from benchmarks.replay import Job, Replay
from orchestrator.accounts.model import ANY_TYPE, DEFAULT_PROJECT, Project
from orchestrator.jobs.spec.sections import Resources
from orchestrator.scheduling.model import PlacementRequest, SchedulerConfig, make_capacity, node_requirements
from orchestrator.scheduling.rules.pool import NodeCapacity

NODE_GPUS = 8
HOUR = 3600.0
TICK_S = 1.0  # as in the control loop


class Row(NamedTuple):
    submit_s: float
    duration_s: float
    gpus: int
    team: str

    @property
    def nodes(self) -> int:
        return max(1, math.ceil(self.gpus / NODE_GPUS))


def read(path: Path) -> list[Row]:
    try:
        with path.open(newline="") as file:
            return [Row(float(r["submit_s"]), float(r["duration_s"]), int(r["gpus"]), r.get("team") or "") for r in csv.DictReader(file)]
    except (OSError, KeyError, ValueError, TypeError) as error:
        raise SystemExit(f"--trace: {path} must be a CSV file with numbers in submit_s, duration_s and gpus: {error!r}") from error


def made_up(nodes: int, count: int, load: float = 0.75) -> list[Row]:
    """Return mostly small, short jobs and a few large, long ones. They arrive in bursts and ask for ``load`` of the cluster."""
    dice = random.Random(0)
    sizes = [(gpus, weight) for gpus, weight in ((1, 55), (2, 12), (4, 12), (8, 14), (16, 5), (32, 2)) if gpus <= NODE_GPUS * nodes]
    jobs = [(min(dice.lognormvariate(8.0, 1.6), 72 * HOUR), dice.choices(*zip(*sizes, strict=True))[0]) for _ in range(count)]
    span_s = sum(seconds * gpus for seconds, gpus in jobs) / (load * NODE_GPUS * nodes)
    bursts = [dice.uniform(0, span_s) for _ in range(count // 10 + 1)]
    return sorted(Row(dice.choice(bursts) + dice.expovariate(1 / 300), seconds, gpus, dice.choice("abc")) for seconds, gpus in jobs)


def replay(rows: Sequence[Row], nodes: int, rules: SchedulerConfig, switch_s: float) -> tuple[list[Job], Replay]:
    jobs = []
    for number, row in enumerate(rows):
        need = node_requirements(Resources(gpus_per_node=math.ceil(row.gpus / row.nodes)))
        project = row.team if rules.projects else DEFAULT_PROJECT
        request = PlacementRequest(
            id=f"{number:07}",
            requirements=need,
            project=project,
            created_at=row.submit_s,
            nodes=row.nodes,
            min_nodes=row.nodes,
            preemptible=True,
        )
        jobs.append(Job(request, row.duration_s))
    size = make_capacity(96, NODE_GPUS, 1024)
    cluster = Replay([NodeCapacity(f"n{number:04}", size, size) for number in range(nodes)], rules, switch_s, TICK_S)
    cluster.submit(jobs)
    cluster.run()
    return jobs, cluster


def figures(jobs: Sequence[Job], cluster: Replay) -> dict[str, Any]:
    """``waste``: the share of all GPU time in jobs that went into switches."""
    waits = np.array([job.wait_s for job in jobs]) / HOUR
    useful_s = sum(job.duration_s * job.request.requirements.gpus * job.request.nodes for job in jobs)
    return {
        "jobs": len(jobs),
        "mean_wait_h": float(waits.mean()),
        "p99_wait_h": float(np.percentile(waits, 99)),
        "longest_wait_h": float(waits.max()),
        "waste": cluster.wasted_gpu_s / max(useful_s + cluster.wasted_gpu_s, 1.0),
        "preemptions_per_job": sum(job.preemptions for job in jobs) / len(jobs),
        "passes": cluster.passes,
    }


def by_team(rows: Sequence[Row], jobs: Sequence[Job], rules: SchedulerConfig, switch_s: float) -> dict[str, dict[str, float]]:
    """Return each team's mean wait, and what it would be alone on its quota, in the same order and without the jobs too large for that."""
    teams = {}
    for name, project in rules.projects.items():
        nodes = project.quota[ANY_TYPE] // NODE_GPUS
        if own := [(row, job) for row, job in zip(rows, jobs, strict=True) if row.team == name and row.nodes <= nodes]:
            alone, _ = replay([row for row, _ in own], nodes, SchedulerConfig(rules.order, rules.min_run_s, rules.max_wait_s), switch_s)
            shared, fixed = (float(np.mean([job.wait_s for job in them])) / HOUR for them in ([job for _, job in own], alone))
            teams[name] = {"mean_wait_h": shared, "in_a_partition_h": fixed}
    return teams


def quotas(text: str) -> dict[str, Project]:
    pairs = (part.split("=") for part in text.split(","))
    return {name: Project(name, {ANY_TYPE: NODE_GPUS * int(nodes)}) for name, nodes in pairs}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trace", type=Path)
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--jobs", type=int, default=3000, help="how many to make up")
    parser.add_argument("--order", choices=("fifo", "least_run_time"), default="fifo")
    parser.add_argument("--quotas", type=quotas, default={}, help="in nodes, such as a=20,b=11")
    parser.add_argument("--partitions", action="store_true", help="with --quotas: also replay each team alone on its quota")
    parser.add_argument("--max-wait-hours", type=float, default=SchedulerConfig.max_wait_s / HOUR)
    parser.add_argument("--switch-s", type=float, default=20.0)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    rows = read(args.trace) if args.trace else made_up(args.nodes, args.jobs)
    if not rows or max(row.nodes for row in rows) > args.nodes:
        parser.error(f"--nodes: the largest job needs {max(row.nodes for row in rows)} nodes" if rows else "there are no jobs")
    rules, began = SchedulerConfig(args.order, max_wait_s=args.max_wait_hours * HOUR, projects=args.quotas), time.process_time()
    jobs, cluster = replay(rows, args.nodes, rules, args.switch_s)
    result = figures(jobs, cluster) | {"cpu_s": time.process_time() - began}
    teams = by_team(rows, jobs, rules, args.switch_s) if args.partitions else {}
    if args.json:
        print(json.dumps(result | ({"teams": teams} if teams else {})))
        return
    print("\n".join(f"{name:20} {value:.6g}" for name, value in result.items()))
    for name, waits in teams.items():
        print(f"team {name:15} {waits['mean_wait_h']:.2f} h, in a partition {waits['in_a_partition_h']:.2f} h")


if __name__ == "__main__":
    main()
