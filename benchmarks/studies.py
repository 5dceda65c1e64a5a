"""Hold the studies against the truth: predict a full run from short trials, then do that run.

    python benchmarks/studies.py [--steps 60] [--only compare]

compare: pairs of jobs whose winner is known. `study compare` must name it, and be within 15 % of each full run's cost in the ledger.
compute, data, communication: jobs with that bottleneck. `study preflight` must name it, and `study scaling` predicts their time.
"""

import argparse
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from systems.keepstep import KeepStep
from systems.system import SCRIPTS, end_in_order

from keepstep import Client
from keepstep.studies.runner import StudyRunner
from keepstep.studies.study import Options

BOUNDS = ("compute", "data", "communication")
SAMPLES = 9600  # of a full run in the comparisons
TOLERANCE = 0.15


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
        return dict(StudyRunner(client, kind, [job(bound, 10 * steps)], Options(steps=steps, **options)).run().data)

    named = study("preflight", repeats=1)["bottleneck"]
    for size in study("scaling", nodes=[1, 2])["sizes"]:
        real = client.ledger(ended(client, job(bound, 10 * steps, size["nodes"])))["held_seconds"]
        times = f"{size['seconds']:.1f} | {real:.1f} | {100 * (size['seconds'] / real - 1):+.0f} %"
        print(f"| {bound} | {named} | {size['nodes']} | {100 * size['efficiency']:.0f} % | {times} |", flush=True)


def paced_job(name: str, batch: int = 32, gpus: int = 1, start_s: float = 0, speed: float = 1) -> dict[str, Any]:
    return {
        "name": name,
        "framework": "plain",
        "command": ["python", "paced.py", *map(str, (SAMPLES // batch, batch, start_s, speed))],
        "working_dir": str(SCRIPTS),
        "env": {"OMP_NUM_THREADS": "1"},
        "resources": {"gpus_per_node": gpus, "processes_per_node": gpus, "cpus_per_node": 0.5, "memory_gb": 1},
    }


def compare_pairs(client: Client) -> bool:
    """Print a row for each job of each pair, and return whether all meet the target. Their steps sleep, so they can run side by side."""
    base = paced_job("base") | {"success": {"steps": SAMPLES // 32}}  # sleeps for 60 GPU seconds
    pairs: list[tuple[dict[str, Any], dict[str, Any], str]] = [
        (paced_job("slow-start", start_s=10, speed=2), {"until": 0.3, "steps": 200}, "slow-start"),  # 40, but it is last at the target
        (paced_job("large-batch", batch=128), {"steps": 20}, "large-batch"),  # 37.5, but its steps are slower
        (paced_job("two-gpus", gpus=2), {"steps": 30}, "base"),  # 90, but it ends first
    ]
    jobs = [base, *(rival for rival, _, _ in pairs)]
    studies = [StudyRunner(client, "compare", [base, rival], Options(**options), rival["name"]) for rival, options, _ in pairs]
    with ThreadPoolExecutor(len(jobs)) as pool:
        reports = [*pool.map(StudyRunner.run, studies)]
        ledgers = {client.get(run)["name"]: client.ledger(run) for run in pool.map(partial(ended, client), jobs)}
    costs = {name: ledger["cost"] or 0.0 for name, ledger in ledgers.items()}

    print("| true winner | compare names | job | steps | predicted, USD | ledger, USD | error | predicted start, s | real start, s |")
    print("|---" * 9 + "|")
    results = []
    for (rival, _, winner), report in zip(pairs, reports, strict=True):
        named = report.data["winner"]
        results.append(named == winner == min("base", rival["name"], key=lambda name: costs[name]))
        for row in report.data["jobs"]:
            error = row["total_cost"] / costs[row["name"]] - 1
            results.append(abs(error) <= TOLERANCE)
            figures = f"{row['steps']} | {row['total_cost']:.2f} | {costs[row['name']]:.2f} | {100 * error:+.0f} %"
            start_s = sum(ledgers[row["name"]]["buckets"].get(bucket, 0.0) for bucket in ("startup", "first_step"))
            print(f"| {winner} | {named} | {row['name']} | {figures} | {row['first_step_seconds']:.1f} | {start_s:.1f} |")
    print("", *(report.message for report in reports), sep="\n", flush=True)
    return all(results)


def measure_comparisons() -> None:
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
        (Path(folder) / "config.toml").write_text("[[prices]]\ngpu_hour = 360\n")
        with KeepStep("studies", "", {}, nodes=3, gpus_per_node=2).up(Path(folder)):
            if not compare_pairs(Client(state_dir=Path(folder))):
                sys.exit(f"`study compare` missed a winner, or a cost by more than {100 * TOLERANCE:.0f} %")


def measure_bottlenecks(bounds: list[str], steps: int) -> None:
    print("| bound by | preflight names | nodes | efficiency | predicted, s | real, s | error |\n|---|---|---|---|---|---|---|")
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder, KeepStep("studies", "", {}).up(Path(folder)):
        for bound in bounds:
            measure(Client(state_dir=Path(folder)), bound, steps)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=60, help="of each trial with a bottleneck, at least 20")
    parser.add_argument("--only", choices=("compare", *BOUNDS))
    args = parser.parse_args()
    end_in_order()
    if args.only != "compare":
        measure_bottlenecks([args.only] if args.only else [*BOUNDS], args.steps)
    if args.only in (None, "compare"):
        measure_comparisons()


if __name__ == "__main__":
    main()
