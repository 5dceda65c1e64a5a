"""Measure what a job's own packages cost: ``python benchmarks/runtime.py [--packages datasets] [--only build]``.

- ``build``: a new runtime on an empty cache, beside a plain ``uv pip install`` of the same packages.
- ``start``: first step and recovery with a cached runtime, beside none, and beside Ray Train with a cached ``runtime_env``.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from recovery import measure
from systems import SYSTEMS
from systems.ray_train import RayTrain
from systems.system import end_in_order
from uv import find_uv_bin

from orchestrator.core.lifecycle.group_spec import build_group_spec, build_storage_layout
from orchestrator.core.model.entities import Attempt, Job
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.core.spec.job_spec import JobSpec
from workers.preparation.cache import NodeCache
from workers.preparation.context import PreparationContext
from workers.preparation.node import prepare_node
from workers.preparation.uv import index_variables


def with_keepstep(folder: Path, packages: list[str]) -> None:
    spec = JobSpec.model_validate({"name": "bench", "framework": "plain", "command": ["true"], "runtime": {"packages": packages}})
    attempt = Attempt("bench", 1, AttemptState.PLANNED, (), 1, 0, 1, 0)
    given = build_group_spec(Job("bench", "bench", spec, JobState.STARTING, "", "", 0), attempt, build_storage_layout(str(folder)))
    preparation = PreparationContext(given, "bench", folder, os.environ, {}, lambda: None)
    preparation.cache = NodeCache(folder / "cache", 1 << 40)
    prepare_node(preparation, is_first=True)
    preparation.close()


def with_uv(folder: Path, packages: list[str]) -> None:
    env = os.environ | index_variables(os.environ, {}) | {"UV_CACHE_DIR": str(folder / "cache")}
    for words in (["venv", "-p", sys.executable, "venv"], ["pip", "install", "-p", "venv", "numpy", "xxhash", *packages]):
        subprocess.run([find_uv_bin(), "-q", *words], cwd=folder, env=env, check=True)


def builds(packages: list[str], pairs: int) -> None:
    seconds: dict[object, list[float]] = {with_keepstep: [], with_uv: []}
    for _ in range(pairs):
        for build in (with_keepstep, with_uv):
            with tempfile.TemporaryDirectory(prefix="ks-bench-", ignore_cleanup_errors=True) as folder:
                began = time.monotonic()
                build(Path(folder), packages)
                seconds[build].append(time.monotonic() - began)
                os.sync()  # so that neither pays for the other's writes
                time.sleep(1)
    ours, plain = map(statistics.median, seconds.values())
    print(f"A new runtime: {ours:.2f} s, {ours / plain:.2f} times a plain uv pip install (goal: at most 1.3).", flush=True)


def starts(packages: list[str], count: int, pause_s: float) -> None:
    systems = {
        "none": SYSTEMS["api"],
        "cached": replace(SYSTEMS["api"], runtime={"packages": packages, "inherit": True}),
        "ray": RayTrain(every=20, packages=packages),
    }
    first, recovery = {}, {}
    for key, system in systems.items():
        with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
            seen = measure(system, Path(folder), 2, count, 0 if key == "ray" else count, pause_s)
        first[key], recovery[key] = statistics.median(seen.starts), statistics.median(seen.recoveries or [0])
        print(f"{key}: first step after {first[key]:.2f} s" + (f", recovery in {recovery[key]:.3f} s" if seen.costs else ""), flush=True)
    ratios = first["cached"] / first["none"], recovery["cached"] / recovery["none"]
    print(f"With a cached runtime, the first step takes {ratios[0]:.2f} times as long, a recovery {ratios[1]:.2f} (goal: at most 1.2).")
    print(f"The first step comes {first['ray'] / first['cached']:.1f} times sooner than with Ray's runtime_env (goal: 3).")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--packages", nargs="+", default=["datasets"])
    parser.add_argument("--only", choices=("build", "start"))
    parser.add_argument("--count", type=int, default=5, help="of builds, starts and kills")
    parser.add_argument("--pause", type=float, default=10.0, help="seconds before each submit and before the first kill")
    args = parser.parse_args()
    end_in_order()
    if args.only != "start":
        builds(args.packages, args.count)
    if args.only != "build":
        starts(args.packages, args.count, args.pause)


if __name__ == "__main__":
    main()
