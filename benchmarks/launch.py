"""Measure what `keepstep launch` adds to torchrun's start and end, and its recovery against a server's.

``python benchmarks/launch.py [--rounds 5] [--ranks 2]``. The two launchers take turns with the same script. A bare Ray starts, and answers
one call of an actor. The first round and the first kill do not count.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import recovery
from systems import SYSTEMS
from systems.launch import Launch
from systems.system import SCRIPTS, Job, end_in_order, environment

BIN = Path(sys.executable).parent
LAUNCHERS = {"keepstep launch": [BIN / "keepstep", "launch"], "torchrun": [BIN / "torchrun", "--standalone"]}
BARE_RAY = """
import ray, time
class Actor:
    def now(self): return time.time()
ray.init(include_dashboard=False)
print(ray.get(ray.remote(Actor).remote().now.remote()))
"""


def time_run(launcher: list[Path | str], ranks: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        env = environment() | {"BENCH_FOLDER": folder, "BENCH_STEPS": "300"}
        job = Job(Path(folder), ranks, time.time())
        subprocess.run([*launcher, f"--nproc-per-node={ranks}", SCRIPTS / "plain.py"], cwd=folder, env=env, check=True, capture_output=True)
        return {"after the last step": time.time() - job.steps()[-1].at, "until the first step": job.steps()[0].at - job.submitted_at}


def time_bare_ray() -> float:
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        started_at = time.time()
        env = environment() | {"RAY_TMPDIR": folder, "RAY_USAGE_STATS_ENABLED": "0"}
        return float(subprocess.run([sys.executable, "-c", BARE_RAY], env=env, check=True, capture_output=True).stdout) - started_at


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--ranks", type=int, default=2)
    args = parser.parse_args()
    end_in_order()
    os.environ["PATH"] = f"{BIN}:{os.environ['PATH']}"
    samples = defaultdict(list)
    for _ in range(args.rounds + 1):
        for name, launcher in LAUNCHERS.items():
            for phase, seconds in time_run(launcher, args.ranks).items():
                samples[phase, name].append(seconds)
        samples["until the first call", "bare Ray"].append(time_bare_ray())
    for name, system in {"keepstep launch": Launch(), "a server": replace(SYSTEMS["api"], nodes=1)}.items():
        with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
            samples["from a kill to the next step", name] = recovery.measure(
                system, Path(folder), args.ranks, 1, args.rounds + 1
            ).recoveries
    print("| | | seconds: median / min / max |\n|---|---|---|")
    for (phase, name), seconds in sorted(samples.items()):
        print(f"| {phase} | {name} | {recovery.spread(seconds[1:], 2)} |")


if __name__ == "__main__":
    main()
