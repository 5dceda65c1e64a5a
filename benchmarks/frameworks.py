"""Fail a rank, an agent, a GPU and a node of a job in each framework, at random moments, and compare the weights with an undisturbed run.

``python benchmarks/frameworks.py [--only jax orbax] [--steps 600]``. A framework's own way gets an ideal supervisor, which starts new
processes for all ranks at the moment of the kill. The rows are in framework_cases.py. A node dies only once a free one is ready to
take over, which takes about 30 s. Short steps need a larger ``--steps`` for that.
"""

import argparse
import math
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from framework_cases import CASES, Case, Relaunch
from systems.keepstep import FreeNode, KeepStep, repair
from systems.system import end_in_order, environment, free_port, wait_for

from keepstep import Client

FAULTS = ("rank", "agent", "gpu", "node")
LIMIT_S = 600.0
EVERY = 100  # steps between checkpoints, here and in the scripts
SETTLE_STEPS = 10  # before each kill
PACE = "BENCH_PACE"  # names the file that ``set_pace`` writes
SLEEP_S = 0.1  # per step of a stack, around each kill
WAITING_SLEEP_S = 2.0  # while a free node gets ready, so that few steps suffice
STEP = re.compile(r"^step=(\d+)\b", re.M)
WEIGHTS = re.compile(r"^weights=(\w+)", re.M)
HEADER = "| | kill of | steps lost | kill to next new step, s | of that the first step, s | weights |\n|---|---|---|---|---|---|"


class Recovery(NamedTuple):
    fault: str
    lost: int | None
    seconds: float
    phases_s: Mapping[str, float] = {}  # as in the incident; first_step includes compilation
    notice_s: float = math.nan  # from the kill until KeepStep knew of it


Kills = Sequence[tuple[str, int]]  # each fault, and the step after which it happens
Outcome = tuple[list[Recovery], str]  # and what rank 0 printed


def random_kills(faults: Sequence[str], steps: int) -> Kills:
    """Spread the faults over the training, with room for each recovery."""
    return [(fault, int(steps * (i + random.uniform(0.5, 1)) / (len(faults) + 1))) for i, fault in enumerate(faults)]


def midway_kills(count: int, steps: int) -> Kills:
    """Return kills halfway between two checkpoints. They cost what a random kill costs on average."""
    return [("rank", step) for step in range(EVERY + EVERY // 2, steps, EVERY)[:count]]


def set_pace(sleep_s: float) -> None:
    """Set the sleep per step of the scripts ``stack_*.py``. It does not change their weights."""
    pace = Path(os.environ[PACE])
    draft = pace.with_suffix(".new")
    draft.write_text(str(sleep_s))
    draft.replace(pace)


def processes_of(fault: str, rank: Any) -> list[psutil.Process]:
    """Return the processes that a fault kills. ``rank`` is an answer of the API."""
    own = psutil.Process(rank["pid"])
    if fault == "rank":
        return [own]
    raylets = [process for process in psutil.process_iter(["name", "cmdline"]) if process.info["name"] == "raylet"]
    raylet = next(process for process in raylets if f"--node_id={rank['node_id']}" in (process.info["cmdline"] or ()))
    if fault == "agent":
        return [process for process in raylet.children(recursive=True) if process.name().startswith("ray::Agent")]
    return [raylet, *raylet.children(recursive=True), own.parent(), own]


class RunningJob:
    def __init__(self, client: Client, state_dir: Path, case: Case, steps: int) -> None:
        spec: dict[str, Any] = {
            "name": "benchmark",
            "framework": "pytorch",
            "command": ["python", str(case.script), "--steps", str(steps), *case.args],
            "resources": {"nodes": 2, "processes_per_node": 1, "cpus_per_node": 1, "memory_gb": 2},
            "checkpoint": {"every_steps": EVERY, "snapshot_every_steps": 1},
            "restart": {"max_infrastructure": 100},
            **case.spec,
        }
        spec["env"] = {**spec.get("env", {}), PACE: os.environ[PACE]}
        spec["resources"] = spec["resources"] | {"spare_nodes": case.spares}
        self.client, self.victim, self.id = client, case.victim, client.submit(spec)["id"]
        self.logs = state_dir / "storage" / "jobs" / self.id / "logs"
        self.free_node = None if case.spares else FreeNode(client, self.id)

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

    def best_step(self) -> int:
        return max(map(int, STEP.findall(self.output())), default=0)

    def await_step(self, step: int) -> None:
        wait_for(lambda: self.best_step() >= step or self.pause(), LIMIT_S, f"step {step}")

    def await_free_node(self) -> None:
        if self.free_node:
            set_pace(WAITING_SLEEP_S)
            self.free_node.await_ready()
            set_pace(SLEEP_S)

    def inject(self, fault: str, rank: Any) -> float:
        """Return the Unix time of the fault. That of a GPU is a drill."""
        processes = [] if fault == "gpu" else processes_of(fault, rank)
        injected_at = time.time()
        if fault == "gpu":
            self.client.drill(self.id, "gpu", rank["rank"])
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        return injected_at

    def kill(self, fault: str, step: int) -> Recovery:
        self.await_step(step)
        if fault in ("gpu", "node"):
            self.await_free_node()
        self.await_step(self.best_step() + SETTLE_STEPS)
        ranks = [rank for rank in self.client.ranks(self.id) if rank["ended_at"] is None and self.victim in (None, rank["rank"])]
        killed_at = self.inject(fault, random.choice(ranks))
        at, incident = wait_for(lambda: self.recoveries(killed_at) or self.pause(), LIMIT_S, "the recovery")[0]
        phases_s = {phase: ms / 1000 for phase, ms in incident["phases_ms"].items()}
        noticed_at = at - incident["recovery_seconds"] + phases_s.get("detect", 0.0)
        return Recovery(fault, incident["lost_steps"], at - killed_at, phases_s, noticed_at - killed_at)


def with_keepstep(state_dir: Path, case: Case, steps: int, kills: Kills) -> Outcome:
    with Client(state_dir=state_dir) as client:
        set_pace(SLEEP_S if kills else 0)
        job = RunningJob(client, state_dir, case, steps)
        recoveries = [job.kill(fault, step) for fault, step in kills]
        set_pace(0)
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
            process = subprocess.Popen(command, cwd=folder, env=env, stdout=output, stderr=subprocess.STDOUT, text=True)
            ranks.append(stack.enter_context(process))
        for process in ranks:
            stack.callback(process.kill)
        yield iter(ranks[0].stdout or ())


def with_relaunches(case: Relaunch, steps: int, kills: Kills, finish: bool = True) -> Outcome:
    """``finish``: train to the end after the last recovery."""
    recoveries, output, best, killed_at = [], "", 0, None
    set_pace(0)
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        for kill_step in (*(step for _, step in kills), math.inf if finish else 0):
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
                        set_pace(SLEEP_S)
                        killed_at = time.time()
                        break
    if len(recoveries) < len(kills):
        raise RuntimeError(f"{case.script} did not recover. Its last output: {output[-1000:]}")
    return recoveries, output


def read_weights(case: Case | Relaunch, output: str) -> str:
    if not (weights := WEIGHTS.search(output)):
        raise RuntimeError(f"{case.script} printed no weights. Its last output: {output[-1000:]}")
    return weights[1]


@contextmanager
def pacing() -> Iterator[None]:
    """Provide the file for ``set_pace``."""
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        os.environ[PACE] = f"{folder}/pace"
        yield


@contextmanager
def cluster(nodes: int) -> Iterator[Path]:
    """Run KeepStep with one node more than a job needs, and yield its state folder."""
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder, KeepStep("KeepStep", "", {}, nodes, extra_node="free").up(Path(folder)):
        yield Path(folder)


def measure(state_dir: Path, case: Case | Relaunch, steps: int, faults: Sequence[str]) -> Iterator[str]:
    """Yield the lines of the table for one case."""

    def train(case: Case | Relaunch, kills: Kills) -> tuple[list[Recovery], str]:
        found, output = with_keepstep(state_dir, case, steps, kills) if isinstance(case, Case) else with_relaunches(case, steps, kills)
        return found, read_weights(case, output)

    _, undisturbed = train(case, [])
    kills = midway_kills(len(faults), steps) if isinstance(case, Relaunch) else ()
    runs = [(case, kills or random_kills(faults, steps))]
    if isinstance(case, Case) and case.also_with_spare and "node" in faults:
        runs.append((replace(case, title=f"{case.title}, with a spare", spares=1), random_kills(["node"], steps)))
    for variant, kills in runs:
        recoveries, weights = train(variant, kills)
        verdict = "equal" if weights == undisturbed else "differ" if train(case, [])[1] == undisturbed else "differ, even without kills"
        for i, (fault, lost, seconds, phases_s, _) in enumerate(recoveries):
            first = f"{phases_s['first_step']:.2f}" if "first_step" in phases_s else "-"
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
    nodes = [case.spec.get("resources", {}).get("nodes", 2) for case in cases if isinstance(case, Case)]
    with pacing(), cluster(max(nodes)) if nodes else nullcontext(Path()) as state_dir:
        print(HEADER, flush=True)
        for case in cases:
            print("\n".join(measure(state_dir, case, args.steps, args.faults)), flush=True)


if __name__ == "__main__":
    main()
