"""Hold the studies against the truth: predict a run ten times as long as the trials, then do that run.

    python benchmarks/studies.py [--steps 60] [--only compute]

The jobs are built to be bound by compute, data or communication. `study preflight` must name that bottleneck on two nodes.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

from systems.keepstep import KeepStep
from systems.system import SCRIPTS, end_in_order

from keepstep import Client

BOUNDS = ("compute", "data", "communication")


def job(bound: str, steps: int, nodes: int = 2) -> dict[str, Any]:
    return {
        "name": bound, "framework": "pytorch", "command": ["python", "bound.py", bound, str(steps)], "working_dir": str(SCRIPTS),
        "env": {"OMP_NUM_THREADS": "1"}, "resources": {"nodes": nodes}, "success": {"steps": steps},
    }  # fmt: skip


def ended(client: Client, spec: Any) -> str:
    done = client.wait(client.submit(spec)["id"])
    if done["state"] != "SUCCEEDED":
        raise RuntimeError(f"{done['name']} ended as {done['state']}: {done['message']}")
    return done["id"]


def measure(client: Client, bound: str, steps: int) -> None:
    def study(kind: str, **options: Any) -> dict[str, Any]:
        return client.report(ended(client, client.study([job(bound, 10 * steps)], kind, steps=steps, **options)))["data"]

    named = study("preflight")["bottleneck"]
    for size in study("scaling", nodes=[1, 2])["sizes"]:
        real = client.ledger(ended(client, job(bound, 10 * steps, size["nodes"])))["held_seconds"]
        times = f"{size['seconds']:.1f} | {real:.1f} | {100 * (size['seconds'] / real - 1):+.0f} %"
        print(f"| {bound} | {named} | {size['nodes']} | {100 * size['efficiency']:.0f} % | {times} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=60, help="of each trial, at least 20")
    parser.add_argument("--only", choices=BOUNDS)
    args = parser.parse_args()
    end_in_order()
    print("| bound by | preflight names | nodes | efficiency | predicted, s | real, s | error |\n|---|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder, KeepStep("studies", "", {}).up(Path(folder)):
        for bound in [args.only] if args.only else BOUNDS:
            measure(Client(state_dir=Path(folder)), bound, args.steps)


if __name__ == "__main__":
    main()
