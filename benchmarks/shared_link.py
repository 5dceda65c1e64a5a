"""Measure what KeepStep costs a sharded job whose collectives share a slow link with parity: with KeepStep and bare, in turns.

``python benchmarks/shared_link.py [--pairs 3] [--seconds 120]``. KeepStep has its default settings. The program moves into a network
namespace of its own, and limits the loopback device there. That needs ``unshare``, ``ip`` and ``tc``.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil
from kills import first_step
from recovery import spread
from systems.bare import Bare
from systems.keepstep import KeepStep
from systems.system import System, end_in_order

SCRIPT = "exchanging.py"
RANKS = 2
IN_NAMESPACE = "BENCH_OWN_NETWORK"


class Turn(NamedTuple):
    """The mean seconds of a step, and the megabytes that cross the link in one."""

    step_s: float
    megabytes: float


def limit_link(rate: str) -> None:
    """Start this program again in a new network namespace, and limit the loopback device there."""
    if IN_NAMESPACE not in os.environ:
        command = ["unshare", "--net", "--map-root-user", sys.executable, *sys.argv]
        os.execvpe(command[0], command, os.environ | {IN_NAMESPACE: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "9000"], check=True)
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", rate, "burst", "512k", "latency", "10ms"], check=True)


def measure(system: System, settle_s: float, seconds: float) -> Turn:
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as home:
        for name in ("service", "job"):
            (Path(home) / name).mkdir()
        with system.up(Path(home) / "service") as service, service.submit(Path(home) / "job", RANKS) as job:
            first_step(job)
            time.sleep(settle_s)
            begin = job.steps()[-1]
            sent_before = psutil.net_io_counters().bytes_sent
            time.sleep(seconds)
            end = job.steps()[-1]
            bytes_per_s = (psutil.net_io_counters().bytes_sent - sent_before) / seconds
    if end.pid != begin.pid:
        raise RuntimeError("the ranks restarted")
    step_s = (end.at - begin.at) / (end.step - begin.step)
    return Turn(step_s, bytes_per_s * step_s / 1e6)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=120, help="measured time per turn")
    parser.add_argument("--settle", type=float, default=5, help="seconds from the first step until the measurement")
    parser.add_argument("--rate", default="800mbit")
    parser.add_argument("--state-mb", default="200")
    parser.add_argument("--traffic-mb", default="33")
    args = parser.parse_args()
    limit_link(args.rate)
    end_in_order()
    env = {"BENCH_STATE_MB": args.state_mb, "BENCH_TRAFFIC_MB": args.traffic_mb}
    systems: list[System] = [Bare("bare", SCRIPT, env), KeepStep("KeepStep", SCRIPT, {}, nodes=RANKS, env=env, memory_gb=2)]
    percents = []
    for number in range(args.pairs):
        order = systems if number % 2 == 0 else systems[::-1]
        turns = {system.name: measure(system, args.settle, args.seconds) for system in order}
        percents.append(100 * (turns["KeepStep"].step_s / turns["bare"].step_s - 1))
        cells = [f"{name}: {turn.step_s * 1000:.1f} ms and {turn.megabytes:.1f} MB per step" for name, turn in turns.items()]
        print(f"{'; '.join(cells)}; {percents[-1]:+.2f} %", flush=True)
    print(f"\nAdded to a step, in %: {spread(percents, 2)} (median / min / max of {args.pairs} pairs)")


if __name__ == "__main__":
    main()
