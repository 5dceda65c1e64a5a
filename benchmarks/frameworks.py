"""Kill a rank, an agent and a node of a job in each framework, at random moments, and compare the weights with an undisturbed run.

``python benchmarks/frameworks.py [--only jax orbax] [--steps 600]``. A framework's own way gets an ideal supervisor, which starts new
processes for all ranks at the moment of the kill. The rows are in framework_cases.py.
"""

from __future__ import annotations

import argparse
import math
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from framework_cases import CASES, Case, Relaunch
from systems.keepstep import KeepStep, repair
from systems.system import end_in_order, environment, free_port, wait_for

from keepstep import Client

FAULTS = ("rank", "agent", "node")
LIMIT_S = 600.0
EVERY = 100  # steps between checkpoints, here and in the scripts
STEP = re.compile(r"^step=(\d+)\b", re.M)
WEIGHTS = re.compile(r"^weights=(\w+)", re.M)
HEADER = "| | kill of | steps lost | kill to next new step, s | of that the first step, s | weights |\n|---|---|---|---|---|---|"


class Recovery(NamedTuple):
    fault: str
    lost: int | None
    seconds: float
    first_step_s: float = math.nan  # from the restored state to the next new step, with compilation


Kills = Sequence[tuple[str, int]]  # each fault, and the step after which it happens
Outcome = tuple[list[Recovery], str]  # and what rank 0 printed


def random_kills(faults: Sequence[str], steps: int) -> Kills:
    """Spread the faults over the training, with room for each recovery."""
    return [(fault, int(steps * (i + random.uniform(0.5, 1)) / (len(faults) + 1))) for i, fault in enumerate(faults)]


def midway_kills(count: int, steps: int) -> Kills:
    """Return kills halfway between two checkpoints. They cost what a random kill costs on average."""
    return [("rank", step) for step in range(EVERY + EVERY // 2, steps, EVERY)[:count]]


def processes_of(fault: str, rank: Any) -> list[psutil.Process]:
    """Return the processes that a fault kills. ``rank`` is an answer of the API."""
    own = psutil.Process(rank["pid"])
    if fault == "rank":
        return [own]
    raylets = [process for process in psutil.process_iter(["name", "cmdline"]) if process.info["name"] == "raylet"]
    raylet = next(process for process in raylets if f"--node_id={rank['node_id']}" in (process.info["cmdline"] or ()))
    if fault == "agent":
        return [process for process in raylet.children() if process.name().startswith("ray::Agent")]
    return [raylet, *raylet.children(recursive=True), own.parent(), own]


class RunningJob:
    def __init__(self, client: Client, state_dir: Path, case: Case, steps: int) -> None:
        spec: dict[str, Any] = {
            "name": "benchmark",
            "framework": "pytorch",
            "command": ["python", str(case.script), "--steps", str(steps), *case.args],
            "resources": {"nodes": 2, "processes_per_node": 1, "cpus_per_node": 1, "memory_gb": 2},
            "checkpoint": {"every_steps": EVERY, "snapshot_every_steps": 1},
            **case.spec,
        }
        spec["resources"] = spec["resources"] | {"spare_nodes": case.spares}
        self.client, self.victim, self.id = client, case.victim, client.submit(spec)["id"]
        self.logs = state_dir / "storage" / "jobs" / self.id / "logs"

    def output(self) -> str:
        return "".join(path.read_text() for path in self.logs.glob("a*/g*/rank-0.log"))

    def pause(self) -> None:
        """Wait a little. Raises RuntimeError if the job has ended."""
        if (job := self.client.get(self.id))["state"] in ("FAILED", "SUCCEEDED"):
            raise RuntimeError(f"the job ended too early as {job['state']}: {job['message']}. If it succeeded, raise --steps")
        time.sleep(0.2)

    def recoveries(self, since: float) -> list[tuple[float, Any]]:
        closed = [(datetime.fromisoformat(i["recovered_at"]).timestamp(), i) for i in self.client.incidents(self.id) if i["recovered_at"]]
        return [(at, incident) for at, incident in closed if at > since]

    def kill(self, fault: str, step: int) -> Recovery:
        wait_for(lambda: max(map(int, STEP.findall(self.output())), default=0) >= step or self.pause(), LIMIT_S, f"step {step}")
        ranks = [rank for rank in self.client.ranks(self.id) if rank["ended_at"] is None and self.victim in (None, rank["rank"])]
        processes, killed_at = processes_of(fault, random.choice(ranks)), time.time()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        at, incident = wait_for(lambda: self.recoveries(killed_at) or self.pause(), LIMIT_S, "the recovery")[0]
        return Recovery(fault, incident["lost_steps"], at - killed_at, incident["phases_ms"].get("first_step", math.nan) / 1000)


def with_keepstep(state_dir: Path, case: Case, steps: int, kills: Kills) -> Outcome:
    with Client(state_dir=state_dir) as client:
        job = RunningJob(client, state_dir, case, steps)
        recoveries = [job.kill(fault, step) for fault, step in kills]
        if (ended := client.wait(job.id, LIMIT_S))["state"] != "SUCCEEDED":
            raise RuntimeError(f"the job failed: {ended['message']}")
        if kills:
            repair(client)
        return recoveries, job.output()


@contextmanager
def launched(case: Relaunch, steps: int, folder: str) -> Iterator[Iterator[str]]:
    """Start all ranks, and yield the lines of rank 0. Kill them at the end."""
    master, *ports = (free_port() for _ in range(case.ranks + 1))
    command = [sys.executable, "-u", str(case.script), "--steps", str(steps), *case.args]
    with ExitStack() as stack:
        ranks = []
        for rank in range(case.ranks):
            place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": case.ranks, "LOCAL_WORLD_SIZE": case.ranks, "GROUP_RANK": 0}
            given = place | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": master, **case.env(rank, ports)}
            env = environment() | {name: str(value) for name, value in given.items()}
            output = subprocess.DEVNULL if rank else subprocess.PIPE
            ranks.append(stack.enter_context(subprocess.Popen(command, cwd=folder, env=env, stdout=output, text=True)))
        for process in ranks:
            stack.callback(process.kill)
        yield iter(ranks[0].stdout or ())


def with_relaunches(case: Relaunch, steps: int, kills: Kills) -> Outcome:
    recoveries, output, best, killed_at = [], "", 0, None
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        for kill_step in (*(step for _, step in kills), math.inf):
            repeated = 0
            with launched(case, steps, folder) as lines:
                for line in lines:
                    output += line
                    if not (found := STEP.match(line)):
                        continue
                    if int(found[1]) <= best:
                        repeated += 1
                        continue
                    if killed_at is not None:
                        recoveries.append(Recovery("rank", repeated, time.time() - killed_at))
                    best, killed_at = int(found[1]), None
                    if best >= kill_step:
                        killed_at = time.time()
                        break
    return recoveries, output


def measure(state_dir: Path, case: Case | Relaunch, steps: int, faults: Sequence[str]) -> Iterator[str]:
    """Yield the lines of the table for one case."""

    def train(case: Case | Relaunch, kills: Kills) -> tuple[list[Recovery], str]:
        found, output = with_keepstep(state_dir, case, steps, kills) if isinstance(case, Case) else with_relaunches(case, steps, kills)
        if not (weights := WEIGHTS.search(output)):
            raise RuntimeError(f"{case.script} printed no weights. Its last output: {output[-1000:]}")
        return found, weights[1]

    _, undisturbed = train(case, [])
    kills = midway_kills(len(faults), steps) if isinstance(case, Relaunch) else ()
    runs = [(case, kills or random_kills(faults, steps))]
    if isinstance(case, Case) and case.also_with_spare and "node" in faults:
        runs.append((replace(case, title=f"{case.title}, with a spare", spares=1), random_kills(["node"], steps)))
    for variant, kills in runs:
        recoveries, weights = train(variant, kills)
        verdict = "equal" if weights == undisturbed else "differ" if train(case, [])[1] == undisturbed else "differ, even without kills"
        for i, (fault, lost, seconds, first_step_s) in enumerate(recoveries):
            first = "-" if math.isnan(first_step_s) else f"{first_step_s:.2f}"
            title, compared = ("", "") if i else (variant.title, verdict)
            killed = fault if i else f"{fault}, first recovery"
            yield f"| {title} | {killed} | {'-' if lost is None else lost} | {seconds:.2f} | {first} | {compared} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS, help="in this order; may repeat")
    args = parser.parse_args()
    end_in_order()
    cases = [CASES[name] for name in args.only]
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder, ExitStack() as stack:
        if nodes := [case.spec.get("resources", {}).get("nodes", 2) for case in cases if isinstance(case, Case)]:
            stack.enter_context(KeepStep("KeepStep", "", {}, nodes=max(nodes), extra_node="free").up(Path(folder)))
        print(HEADER, flush=True)
        for case in cases:
            print("\n".join(measure(Path(folder), case, args.steps, args.faults)), flush=True)


if __name__ == "__main__":
    main()
