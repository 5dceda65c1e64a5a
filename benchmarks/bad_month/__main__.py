"""Compress a bad month into one sharded job on five hosts of namespaces. Needs root.

    python -m benchmarks.bad_month TRACE.csv [--faults 400] [--system keepstep|torchrun|ray]

The trace has the columns start_s, node, level and class. Each strike follows a few new steps after the last one was repaired.
"""

import argparse
import csv
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.bad_month.faults import FAULTS
from benchmarks.bad_month.progress import Progress, wait_until
from benchmarks.bad_month.schedule import OUTAGE_EVERY, RANKS, Fault, Strike, plan_strikes
from benchmarks.bad_month.systems import CHECKPOINT_EVERY, HOSTS, PEER_VARIABLES, SCRIPT, SYSTEMS, System
from tests.cluster.hosts import Hosts

STEPS_BETWEEN = 12
PATIENCE_S = 300.0  # without these steps, until a person steps in
MAX_INTERVENTIONS = 3  # for one strike


class Cost(NamedTuple):
    """``pause_s``: the longest time without a step. It includes the time until the repair."""

    kind: str
    repeated_steps: int
    pause_s: float
    interventions: int


def inflict(system: System, strike: Strike) -> Cost:
    """Raises TimeoutError if not even a person can make the job continue."""
    progress = system.progress
    first, repeated = len(progress.read()) - 1, progress.count_repeated()
    with ThreadPoolExecutor(len(strike)) as threads:
        for running in [threads.submit(FAULTS[kind], system, progress.read(rank)[-1]) for kind, rank in strike]:
            running.result()
    interventions = 0
    while not progress.await_new_steps(STEPS_BETWEEN, PATIENCE_S):
        if interventions == MAX_INTERVENTIONS:
            raise TimeoutError(f"the job does not recover from {strike}")
        interventions += 1
        system.intervene()
    pause_s = max(later.at - earlier.at for earlier, later in pairwise(progress.read()[first:]))
    return Cost(" + ".join(sorted(kind for kind, _ in strike)), progress.count_repeated() - repeated, pause_s, interventions)


def run_month(system: System, strikes: list[Strike]) -> list[Cost]:
    progress = system.progress
    if not progress.await_new_steps(CHECKPOINT_EVERY + STEPS_BETWEEN, PATIENCE_S):
        raise TimeoutError("the job does not start")
    costs = []
    for strike in strikes:
        costs.append(cost := inflict(system, strike))
        result = f"{cost.repeated_steps} repeated, {cost.pause_s:.2f} s, {cost.interventions} interventions"
        print(f"{time.strftime('%X')} {len(costs)}/{len(strikes)} step {progress.best_step()}, {cost.kind}: {result}", flush=True)
    (progress.folder / f"last-{progress.best_step() + STEPS_BETWEEN}").touch()
    wait_until(lambda: len(read_digests(progress.folder)) == RANKS, PATIENCE_S)
    return costs


def read_digests(folder: Path) -> list[str]:
    return [file.read_text() for file in sorted(folder.glob("digest-*"))]


def train_undisturbed(steps: int) -> list[str]:
    """Return the digests of a run on this machine, without KeepStep."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "newest").write_text("0")
        (folder / f"last-{steps}").touch()
        command = [sys.executable, "-P", "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}", str(SCRIPT)]
        variables = os.environ | PEER_VARIABLES | {"BENCH_PAUSE_S": "0", "BENCH_STORAGE": name, "TMPDIR": name}
        subprocess.run([*command, "torchrun", name], env=variables, check=True)
        return read_digests(folder)


def print_report(costs: list[Cost], progress: Progress) -> None:
    by_kind = defaultdict(list)
    for cost in costs:
        by_kind[cost.kind].append(cost)
    print("\n| strike | count | interventions | repeated steps, most | pause, median s |\n|---|---|---|---|---|")
    for kind, alike in sorted(by_kind.items()):
        _, repeated, pauses, interventions = zip(*alike, strict=True)
        print(f"| {kind} | {len(alike)} | {sum(interventions)} | {max(repeated)} | {median(pauses):.1f} |")
    steps = progress.read()
    step_s = median(later.at - earlier.at for earlier, later in pairwise(steps))
    total_s = steps[-1].at - steps[0].at
    print(f"\n{sum(cost.interventions for cost in costs)} interventions and {progress.count_repeated()} repeated steps.")
    print(f"Goodput: {progress.best_step() * step_s / total_s:.0%} ({progress.best_step()} steps of {step_s:.3f} s in {total_s:.0f} s).")
    is_equal = read_digests(progress.folder) == train_undisturbed(progress.best_step())
    print(f"The weights {'are EQUAL to' if is_equal else 'DIFFER from'} those of the undisturbed run.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--faults", type=int, default=400)
    parser.add_argument("--outage-every", type=int, default=OUTAGE_EVERY, help="every Nth strike is of a kind that the trace lacks")
    parser.add_argument("--only", nargs="+", choices=FAULTS, help="inject these faults instead")
    parser.add_argument("--system", choices=SYSTEMS, default="keepstep")
    parser.add_argument("--records", type=Path, default=Path("build/bad-month"), help="a folder for logs, status and notifications")
    options = parser.parse_args()
    strikes = plan_strikes(csv.DictReader(options.trace.read_text().splitlines()), options.faults, options.outage_every)
    if options.only:
        strikes = [(Fault(kind, index % RANKS),) for index, kind in enumerate(options.only)]
    options.records.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="ks-month-", dir="/var/tmp") as folder:
        hosts = Hosts(Path(folder), len(HOSTS))
        with ExitStack() as cleanup:
            cleanup.callback(hosts.remove)
            hosts.make()
            system = SYSTEMS[options.system](hosts)
            cleanup.callback(shutil.copytree, system.progress.folder, options.records / "ranks", dirs_exist_ok=True)
            system.start()
            cleanup.callback(system.save_records, options.records)
            costs = run_month(system, strikes)
        print_report(costs, system.progress)


if __name__ == "__main__":
    main()
