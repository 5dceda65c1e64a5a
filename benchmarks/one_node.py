"""Kill the only node of a job with 1 GB of state and steps of 2 s, and count the finished steps that it loses.

``python benchmarks/one_node.py [--jobs ddp mirrored] [--kills 5]``. A second node holds the copy, and takes over. The job writes no
checkpoint in that time, so only the copy can save its steps.
"""

from __future__ import annotations

import argparse
import random
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kills import Cost, first_step, kill
from recovery import spread
from scale import BETWEEN_KILLS_STEPS, SLEEP_S, Shape, facts_of, is_exact, wait_for_step
from systems.keepstep import KeepStep
from systems.system import end_in_order

MEGABYTES = 1000
NO_CHECKPOINTS = {"every_steps": 10**6}


@dataclass(frozen=True)
class OneNodeJob:
    """``undisturbed``: the shape and the script of the bare run whose weights it must reach."""

    system: KeepStep
    ranks: int
    undisturbed: tuple[Shape, str]


def _define_jobs() -> dict[str, OneNodeJob]:
    two_ranks, one_rank = Shape("DDP", 2, MEGABYTES), Shape("mirrored", 1, MEGABYTES)
    on_one_node = partial(KeepStep, nodes=1, extra_node="free", memory_gb=3)
    ddp = on_one_node("DDP", "large_keepstep.py", NO_CHECKPOINTS, env=two_ranks.env())
    mirrored = on_one_node(
        "MirroredStrategy",
        "large_mirrored.py",
        NO_CHECKPOINTS | {"snapshot_every_steps": 1},  # TensorFlow pauses for each snapshot, so `auto` would skip steps
        env=one_rank.env(),
        framework="tensorflow",
        resources={"devices_per_node": 2},
    )
    return {"ddp": OneNodeJob(ddp, 2, (two_ranks, "large_plain.py")), "mirrored": OneNodeJob(mirrored, 1, (one_rank, "large_mirrored.py"))}


JOBS = _define_jobs()


def measure(job: OneNodeJob, kills: int) -> tuple[list[Cost], bool]:
    """Return the cost of each kill after the job's first, and whether all weights equal those of an undisturbed run."""
    costs, chance = [], random.Random(0)
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        (home := Path(folder, "service")).mkdir()
        (work := Path(folder, "job")).mkdir()
        with job.system.up(home) as service, service.submit(work, job.ranks) as running:
            first_step(running)
            for _ in range(kills + 1):
                moment = partial(wait_for_step, running, None, chance.uniform(0, SLEEP_S))
                costs.append(kill(running, BETWEEN_KILLS_STEPS, moment))
                incident = running.incidents()[-1]
                print(f"{job.system.name}, node: {costs[-1]}, from {incident['restored_from']}, {incident['phases_ms']}", flush=True)
            facts = facts_of(running)
    return costs[1:], is_exact(facts, *job.undisturbed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--kills", type=int, default=5)
    args = parser.parse_args()
    end_in_order()
    for name in args.jobs:
        costs, is_equal = measure(JOBS[name], args.kills)
        lost, seconds = spread((cost.again for cost in costs), 0), spread((cost.seconds for cost in costs), 1)
        print(f"{name}: {lost} steps lost, {seconds} s to the next new step, weights {'equal' if is_equal else 'DIFFER'}", flush=True)


if __name__ == "__main__":
    main()
