"""Measure the time from ``kill -9`` of a rank to the next new step, with KeepStep, torchrun and Ray Train.

``python benchmarks/recovery.py [--kills 5] [--ranks 2 4] [--systems api torchrun ...]``. Each system runs the same training on the same
machine. It starts once and gets ``--starts`` submits; the kills hit the last one. All times come from the ranks' own logs. They depend on
the machine, so compare only the ratios. With ``--fault node``, each kill hits all processes of the rank's node. ``--unix-user``
compares KeepStep with and without a Unix user instead, and needs root.
"""

import argparse
import json
import math
import statistics
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from comparisons_report import PHASES
from kills import Cost, first_step, kill, settle, split_first
from systems import LOSING_NODES, SYSTEMS
from systems.system import Service, System, end_in_order

FAULTS = {"rank": SYSTEMS, "node": LOSING_NODES}


@dataclass
class Measured:
    """Seconds from submit to first step, seconds per undisturbed step, costs of kills, and the incidents that the system reported."""

    starts: list[float] = field(default_factory=list)
    step_seconds: list[float] = field(default_factory=list)
    costs: list[Cost] = field(default_factory=list)
    incidents: list[dict[str, Any]] = field(default_factory=list)

    @property
    def recoveries(self) -> list[float]:
        return [c.seconds for c in self.costs]


def measure(system: System, folder: Path, ranks: int, starts: int, kills: int, pause_s: float = 0.0) -> Measured:
    seen = Measured()
    with ExitStack() as stack:
        (home := folder / "service").mkdir()
        service = stack.enter_context(system.up(home))
        if pause_s:  # a job that does not count warms the page cache
            one_job(service, folder / "warm-up", ranks, Measured(), 0, 0.0)
        while len(seen.starts) < starts or len(seen.costs) < kills:
            one_job(service, folder / f"job-{len(seen.starts)}", ranks, seen, kills if len(seen.starts) >= starts - 1 else 0, pause_s)
    return seen


def one_job(service: Service, folder: Path, ranks: int, seen: Measured, kills: int, pause_s: float) -> None:
    """Submit a job and kill a rank until there are ``kills`` results, or until the system does not recover."""
    folder.mkdir()
    time.sleep(pause_s)
    with service.submit(folder, ranks) as job:
        seen.starts.append(first_step(job).at - job.submitted_at)
        time.sleep(pause_s if kills else 0.0)
        while len(seen.costs) < kills:
            seen.costs.append(kill(job))
            if math.isinf(seen.costs[-1].seconds):
                break
        if kills and not math.isinf(seen.costs[-1].seconds):
            settle(job)  # an incident closes shortly after the step that ends it
        seen.incidents += [i for i in job.incidents() if i["recovery_seconds"] is not None]
        steps = job.steps()
        seen.step_seconds += [b.at - a.at for a, b in pairwise(steps) if a.pid == b.pid]


def spread(values: Iterable[float], digits: int = 3) -> str:
    values = list(values)
    if not values:
        return "-"
    return " / ".join("never" if math.isinf(v) else f"{v:.{digits}f}" for v in (statistics.median(values), min(values), max(values)))


def ratio(peer: list[Cost], ours: list[Cost]) -> str:
    """Return the ratio of the medians, and the smallest and largest ratio of two single kills."""
    theirs, mine = [c.seconds for c in peer], [c.seconds for c in ours]
    each = statistics.median(theirs) / statistics.median(mine), min(theirs) / max(mine), max(theirs) / min(mine)
    return " / ".join("never" if math.isinf(v) else f"{v:.0f}" for v in each)


def table(ranks: int, seen: dict[str, Measured], systems: dict[str, System] = SYSTEMS) -> str:
    lines = [
        f"{ranks} ranks; median / min / max",
        "",
        "| | recovery | kill to next new step, s | steps done again, median (most) | times KeepStep | submit to first step, s | step, ms |",
        "|---|---|---|---|---|---|---|",
    ]
    ours = split_first(seen["api"].costs) if "api" in seen else {}
    for key, of in seen.items():
        step = f"{statistics.median(of.step_seconds) * 1000:.1f}" if of.step_seconds else "-"
        for which, costs in (split_first(of.costs) or {"-": []}).items():
            again = [c.again for c in costs if not math.isinf(c.seconds)]
            lost = f"{statistics.median(again):g} ({max(again)})" if again else "-"
            compared = ratio(costs, ours[which]) if which in ours and key != "api" else ""
            seconds = spread(c.seconds for c in costs)
            lines.append(f"| {systems[key].name} | {which} | {seconds} | {lost} | {compared} | {spread(of.starts)} | {step} |")
    if {"plain", "torchrun"} <= seen.keys():
        times = statistics.median(seen["torchrun"].starts) / statistics.median(seen["plain"].starts)
        lines += ["", f"Command to first step with the same script: KeepStep is {times:.1f} times as fast as torchrun (goal: 3)."]
    if "isolated" in seen and seen["isolated"].costs:
        times = statistics.median(seen["isolated"].recoveries) / statistics.median(seen["api"].recoveries)
        lines += ["", f"Recovery with a Unix user takes {times:.2f} times as long as without one (goal: at most 1.2)."]
    return "\n".join(lines)


def phases(measured: Measured) -> str:
    """Format the phases of recovery that incidents report, and how much their times differ from the ranks' logs."""
    reported = [i["recovery_seconds"] for i in measured.incidents]
    if len(reported) != len(measured.costs) or not reported:
        return f"incidents: {len(reported)} for {len(measured.costs)} kills"
    apart = max(abs(a - b) for a, b in zip(measured.recoveries, reported, strict=True))
    parts = ", ".join(f"{p} {statistics.median(i['phases_ms'].get(p, 0.0) for i in measured.incidents):.0f}" for p in PHASES)
    return f"recovery by incidents {spread(reported)} s, within {apart * 1000:.0f} ms of the ranks' logs; phases, median ms: {parts}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--pause", type=float, default=10.0, help="seconds before each submit and before the first kill")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS | LOSING_NODES)
    parser.add_argument("--fault", choices=FAULTS, default="rank")
    parser.add_argument("--unix-user", action="store_true")
    parser.add_argument("--raw", type=Path, help="write all measurements to this file, as JSON")
    args = parser.parse_args()
    systems = FAULTS[args.fault]
    if args.unix_user:
        usual = systems["api"]
        systems = {"api": usual, "isolated": replace(usual, name=f"{usual.name}, as a Unix user", unix_user=True)}
    if not set(args.systems or ()) <= systems.keys():
        parser.error(f"--systems: with --fault {args.fault}, choose from {', '.join(systems)}")
    end_in_order()
    raw: dict[int, dict[str, Any]] = {}
    for ranks in args.ranks:
        seen: dict[str, Measured] = {}
        for key in args.systems or systems:
            with tempfile.TemporaryDirectory(prefix="ks-bench-") as folder:
                seen[key] = measure(systems[key], Path(folder), ranks, args.starts, args.kills, args.pause)
            print(f"{systems[key].name}, {ranks} ranks: {' '.join(f'{c.seconds:.3f}({c.again})' for c in seen[key].costs)}", flush=True)
            if key in ("api", "free", "isolated"):  # other scripts report no steps, so they have no phases
                print(f"  {phases(seen[key])}", flush=True)
        print(f"\n{table(ranks, seen, systems)}\n", flush=True)
        raw[ranks] = {key: {"starts": m.starts, "costs": m.costs, "incidents": m.incidents} for key, m in seen.items()}
    if args.raw:
        args.raw.write_text(json.dumps(raw, indent=1))


if __name__ == "__main__":
    main()
