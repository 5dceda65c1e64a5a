"""Measure a job with a large state: its stall, its memory, and the loss of a rank and of a node, each beside its limit or a peer.

``python benchmarks/scale.py [--jobs sharded ddp four] [--kills 3] [--no-peers]``. KeepStep runs with its default settings, except for a
checkpoint every 25 steps. torchrun and Ray Train save with ``torch.distributed.checkpoint`` every 10 steps. Kills are spread evenly over
those 10 steps, and hit at a random moment of a step. It needs about 12 GB of memory.
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from kills import Cost, first_step, kill, settle, split_first
from limits import Limits, measure_limits
from recovery import spread
from systems.bare import Bare
from systems.keepstep import KeepStep
from systems.ray_train import RayTrain
from systems.system import Job, System, end_in_order, wait_for
from systems.torchrun import Torchrun

SLEEP_S = 1.8  # of a step of about 2 s
UNDISTURBED_STEPS = 30  # before the first kill
WARM_UP_STEPS = 5  # whose stalls do not count, because memory is still being reserved
OUR_CHECKPOINT_STEPS, PEER_CHECKPOINT_STEPS = 25, 10
BETWEEN_KILLS_STEPS = 3  # at least, where kills need not follow the checkpoints


@dataclass(frozen=True)
class Shape:
    """A job with one rank on each node. ``megabytes``: of the whole state."""

    wrapper: str
    nodes: int
    megabytes: int

    def __str__(self) -> str:
        return f"{self.wrapper}, {self.megabytes / 1000:g} GB on {self.nodes} nodes"

    def env(self, sleep_s: float = SLEEP_S, every: int = PEER_CHECKPOINT_STEPS) -> dict[str, str]:
        values = {"WRAPPER": self.wrapper, "STATE_MB": self.megabytes, "SLEEP_S": sleep_s, "EVERY": every}
        return {f"BENCH_{name}": str(value) for name, value in values.items()}


SHAPES = {"sharded": Shape("fully_shard", 2, 1000), "ddp": Shape("DDP", 2, 1000), "four": Shape("fully_shard", 4, 400)}


@dataclass
class Measured:
    """``facts``: what the ranks noted. ``calm``: those before the first kill. ``memory``: bytes of the fullest node, over time."""

    name: str
    costs: dict[str, list[Cost]] = field(default_factory=dict)
    facts: list[dict[str, Any]] = field(default_factory=list)
    calm: list[dict[str, Any]] = field(default_factory=list)
    memory: list[int] = field(default_factory=list)
    incidents: list[dict[str, Any]] = field(default_factory=list)

    @property
    def stalls(self) -> list[float]:
        return [fact["stall_s"] for fact in self.calm if "stall_s" in fact and fact.get("step", WARM_UP_STEPS) >= WARM_UP_STEPS]

    @property
    def size(self) -> int:
        """Bytes of a rank's state."""
        return max(fact.get("size", 0) for fact in self.facts)

    def restores(self, source: str) -> list[dict[str, Any]]:
        return [fact for fact in self.facts if fact.get("source") == source]


def facts_of(job: Job) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (job.folder / "facts").read_text().splitlines()]


def digests(facts: list[dict[str, Any]]) -> set[tuple[int, int, str]]:
    return {(fact["rank"], fact["step"], fact["digest"]) for fact in facts if "digest" in fact}


@contextmanager
def sampling_memory(job: Job, samples: list[int]) -> Iterator[None]:
    folders, done = [Path(fact["shm"]) for fact in facts_of(job) if "shm" in fact], threading.Event()

    def sample() -> None:
        while folders and not done.wait(0.1):
            with suppress(FileNotFoundError):
                samples.append(max(sum(file.lstat().st_blocks * 512 for file in folder.rglob("*")) for folder in folders))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def wait_for_step(job: Job, remainder: int | None, delay_s: float) -> None:
    """Return ``delay_s`` after the next step. With a ``remainder``, it must be so many steps past a checkpoint of the peers."""
    known = len(job.steps())
    wait_for(lambda: any(remainder in (None, each.step % PEER_CHECKPOINT_STEPS) for each in job.steps()[known:]), 600, "the next kill")
    time.sleep(delay_s)


def spread_kills(kills: int) -> list[int]:
    """Return for each kill how many steps after a checkpoint it comes."""
    return [int((number + 0.5) * PEER_CHECKPOINT_STEPS / kills) for number in range(kills)]


def kill_in_step(system: System, job: Job, remainder: int, delay_s: float) -> Cost:
    if isinstance(system, KeepStep):  # each of its steps has a snapshot
        return kill(job, BETWEEN_KILLS_STEPS, partial(wait_for_step, job, None, delay_s))
    return kill(job, 0, partial(wait_for_step, job, remainder, delay_s))


def measure(system: System, shape: Shape, kills: int) -> Measured:
    """Run the job undisturbed, then kill ranks, then nodes if the system can replace them. One more kill of a rank comes first."""
    seen, chance = Measured(system.name), random.Random(0)
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        (home := Path(folder, "service")).mkdir()
        (work := Path(folder, "job")).mkdir()
        with system.up(home) as service, service.submit(work, shape.nodes) as job:
            first_step(job)
            wait_for(lambda: len(job.steps()) >= WARM_UP_STEPS, 600, "the first steps")
            with sampling_memory(job, seen.memory):
                wait_for(lambda: len(job.steps()) >= UNDISTURBED_STEPS, 600, "the undisturbed steps")
            seen.calm = facts_of(job)
            for fault, target in {"rank": replace(job, repair=None), **({"node": job} if job.repair else {})}.items():
                first = [PEER_CHECKPOINT_STEPS - 1] if fault == "rank" else []
                for remainder in first + spread_kills(kills):
                    seen.costs.setdefault(fault, []).append(kill_in_step(system, target, remainder, chance.uniform(0, SLEEP_S)))
                    print(f"{system.name}, {shape}, {fault}: {seen.costs[fault][-1]}", flush=True)
            settle(job, 1)  # an incident closes shortly after the step that ends it
            seen.facts, seen.incidents = facts_of(job), job.incidents()
    return seen


def is_exact(facts: list[dict[str, Any]], shape: Shape, script: str = "large_plain.py") -> bool:
    """Return whether the weights after every step equal those of a run without a supervisor, saves or kills."""
    found = digests(facts)
    last = max(step for _, step, _ in found)
    with (
        tempfile.TemporaryDirectory(prefix="ks-bench-") as folder,
        Bare("undisturbed", script, shape.env(sleep_s=0, every=10**9)).submit(Path(folder), shape.nodes) as job,
    ):
        wait_for(lambda: len(job.steps()) > last, 900, "the undisturbed run")
        return found <= digests(facts_of(job))


def measure_script_alone(shape: Shape) -> float:
    """Return the seconds that a bare run needs to build its model and run one step, after its imports. No restart can be faster."""
    with (
        tempfile.TemporaryDirectory(prefix="ks-bench-") as folder,
        Bare("alone", "large_plain.py", shape.env(every=10**9)).submit(Path(folder), shape.nodes) as job,
    ):
        first_step(job)
        return job.steps()[0].at - min(fact["began_at"] for fact in facts_of(job) if "began_at" in fact)


def beside_peers(shape: Shape, seen: list[Measured], limits: Limits) -> str:
    lines = [
        f"| {shape} | stall per save, ms | in plain copies | killed | to the next new step, s | steps done again |",
        "|---|---|---|---|---|---|",
    ]
    for each in seen:
        stall = f"{spread((s * 1000 for s in each.stalls), 1)} | {median(each.stalls) / limits.copy_s:.3f}"
        rows = {f"rank, {which} recovery": costs for which, costs in split_first(each.costs.get("rank", [])).items()}
        if "node" in each.costs:  # these kills come after those of ranks
            rows["node, later recovery"] = each.costs["node"]
        for fault, costs in rows.items():
            lines.append(
                f"| {each.name} | {stall} | a {fault} | {spread((c.seconds for c in costs), 1)} | {spread((c.again for c in costs), 0)} |"
            )
    return "\n".join(lines)


def beside_limits(ours: Measured, limits: Limits) -> str:
    restarts = [(fact["rank_cpu_s"] + fact["agent_cpu_s"]) / limits.new_copy_s for fact in ours.restores("memory")]
    fetches = [
        fact["agent_cpu_s"] / limits.transfer_s for fact in ours.restores("peer") if fact["rank"] == max(f["rank"] for f in ours.facts)
    ]
    steps = [fact for fact in ours.calm if fact.get("step", 0) >= WARM_UP_STEPS]
    rows = {
        "undisturbed steps with a snapshot": f"{len(ours.stalls)} of {len(steps)}",
        "CPU of `run.restore` and the agent after a rank kill, in copies into new pages": spread(restarts, 2),
        "CPU of the new node's agent until it has the state, in times `sendfile` plus hash": spread(fetches, 2),
        "shared memory, in times the node's state": spread((used / ours.size for used in ours.memory), 2),
    }
    header = f"A node has {ours.size / 1e6:.0f} MB. Limits, as CPU time: {limits}"
    return "\n".join([header, "", "| KeepStep | median / min / max |", "|---|---|", *(f"| {name} | {row} |" for name, row in rows.items())])


def our_system(shape: Shape) -> KeepStep:
    return KeepStep("KeepStep", "large_keepstep.py", {"every_steps": OUR_CHECKPOINT_STEPS}, shape.nodes, shape.env(), "free", memory_gb=3)


def list_peers(shape: Shape) -> list[System]:
    peers: list[System] = [Torchrun("large_plain.py", shape.env())]
    if shape.nodes == 2:
        peers.append(RayTrain(PEER_CHECKPOINT_STEPS, loses_nodes=True, env=shape.env()))
    return peers


def report(shape: Shape, kills: int, with_peers: bool) -> str:
    ours = measure(our_system(shape), shape, kills)
    limits = measure_limits(ours.size)
    seen = [ours, *(measure(peer, shape, kills) for peer in list_peers(shape) if with_peers)]
    exact = f"Weights equal an undisturbed run after every step: {'yes' if is_exact(ours.facts, shape) else 'NO'}"
    return "\n\n".join([beside_peers(shape, seen, limits), beside_limits(ours, limits), exact])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--kills", type=int, default=3, help="of ranks, and as many of nodes")
    parser.add_argument("--no-peers", action="store_true")
    args = parser.parse_args()
    end_in_order()
    for name in args.jobs:
        print(f"\n{report(SHAPES[name], args.kills, not args.no_peers)}\n", flush=True)


if __name__ == "__main__":
    main()
