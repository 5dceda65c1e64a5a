"""Shows what grows over many kills, checkpoints or jobs. It compares each process after an eighth of the run and at its end.

    python benchmarks/growth.py kills|checkpoints|jobs [--count N]

CPU time is per kill, checkpoint or job, in the first and the last eighth. Unlike seconds, it means something on a busy machine.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import kills
import psutil
from systems.system import SCRIPTS, START_LIMIT_S, Job, end_in_order, wait_for

from api.cli.temporary_server import temporary_server
from keepstep.client.client import Client
from orchestrator.adapters.ray import embedded_cluster
from workers.system.processes import CLUSTER_MARK, read_variable

SMALL_MB = 5  # such processes only wait
READINGS = 5  # the least counts, because files and threads come and go
# By a part of the command line. Ranks and standbys are forks of a launcher.
NAMES = {"keepstep.cli.main up": "server", "ray.driver": "driver", "session_folder": "folder keeper", "launcher": "launcher or rank"}


class Usage(NamedTuple):
    name: str
    rss_mb: float
    files: int
    threads: int
    cpu_s: float


class Sample(NamedTuple):
    processes: dict[psutil.Process, Usage]
    folders: dict[str, str]


def start_training(client: Client, folder: Path, every_steps: int) -> Job:
    spec: dict[str, Any] = {"name": "growth", "framework": "pytorch", "command": ["python", "tiny.py"], "working_dir": str(SCRIPTS)}
    spec |= {"env": {"OMP_NUM_THREADS": "1", "BENCH_FOLDER": str(folder)}, "resources": {"nodes": 2, "memory_gb": 1}}
    client.submit(spec | {"checkpoint": {"every_steps": every_steps}, "restart": {"max_infrastructure": 1000}})
    job = Job(folder, 2, time.time())
    kills.first_step(job)
    return job


def kill_ranks(client: Client, folder: Path) -> Iterator[float]:
    """Yield the seconds of each recovery."""
    job = start_training(client, folder, every_steps=100)
    while True:
        yield kills.kill(job).seconds


def await_checkpoints(client: Client, folder: Path) -> Iterator[float]:
    """Yield the seconds between checkpoints."""
    start_training(client, folder, every_steps=5)
    seen: set[Path] = set()
    while True:
        begun = time.monotonic()
        new = wait_for(lambda: set(folder.glob("storage/jobs/*/checkpoints/*/manifest.json")) - seen, START_LIMIT_S, "a checkpoint")
        seen.add(min(new))
        yield time.monotonic() - begun


def run_jobs(client: Client, folder: Path) -> Iterator[float]:
    """Yield the seconds from each submit to the job's end."""
    while True:
        begun = time.monotonic()
        job = client.wait(client.submit({"name": "short", "framework": "plain", "command": ["python", "-c", "print(1)"]}), START_LIMIT_S)
        if job["state"] != "SUCCEEDED":
            raise RuntimeError(f"a job failed: {job['message']}")
        yield time.monotonic() - begun


MODES = {"kills": (kill_ranks, 400), "checkpoints": (await_checkpoints, 20_000), "jobs": (run_jobs, 1000)}


def read_usage(process: psutil.Process) -> Usage:
    command = " ".join(process.cmdline())
    name = next((name for part, name in NAMES.items() if part in command), process.name())
    return Usage(name, process.memory_info().rss / 1e6, process.num_fds(), process.num_threads(), sum(process.cpu_times()[:2]))


def describe_size(paths: Iterable[Path]) -> str:
    sizes = []
    for path in paths:
        with suppress(FileNotFoundError):
            sizes.append(path.lstat().st_size)
    return f"{sum(sizes):,} bytes in {len(sizes):,} files"


def take_sample(folder: Path) -> Sample:
    cluster = embedded_cluster.find(folder)
    assert cluster is not None
    marked = [process for process in psutil.process_iter() if read_variable(process.pid, CLUSTER_MARK) == cluster.id]
    least: dict[psutil.Process, Usage] = {}
    for _ in range(READINGS):
        for process in {*marked, *psutil.Process().children(recursive=True)}:
            with suppress(psutil.Error):
                usage = read_usage(process)
                least[process] = Usage._make(map(min, usage, least.get(process, usage)))
        time.sleep(0.1)
    files = {
        "Ray's logs": Path(cluster.temp_dir).glob("ray/session_2*/logs/**/*"),
        "the server's logs": folder.glob("*.log*"),
        "database": folder.glob("*.db"),
        "shared memory": embedded_cluster.shared_memory(cluster.id).rglob("*"),
    }
    return Sample(least, {name: describe_size(paths) for name, paths in files.items()})


def print_growth(start: Sample, early: Sample, late: Sample, end: Sample, eighth: int) -> None:
    """Leave out the processes that did not live through the whole run."""
    print("| process | RSS, MB | open files | threads | CPU, ms |\n|---|---|---|---|---|")
    for process in sorted(start.processes.keys() & end.processes.keys(), key=lambda process: end.processes[process].name):
        old, new = early.processes[process], end.processes[process]
        if new.rss_mb < SMALL_MB:
            continue
        first_ms = 1000 * (old.cpu_s - start.processes[process].cpu_s) / eighth
        last_ms = 1000 * (new.cpu_s - late.processes[process].cpu_s) / eighth
        memory = f"{old.rss_mb:.0f} → {new.rss_mb:.0f} ({new.rss_mb / old.rss_mb - 1:+.0%})"
        print(f"| {new.name} | {memory} | {old.files} → {new.files} | {old.threads} → {new.threads} | {first_ms:.0f} → {last_ms:.0f} |")
    print(f"\nprocesses: {len(early.processes)} → {len(end.processes)}")
    for name, size in early.folders.items():
        print(f"{name}: {size} → {end.folders[name]}")


def measure(mode: str, count: int) -> None:
    eighth, samples, seconds = count // 8, [], []
    folder = Path(tempfile.mkdtemp(prefix="keepstep-growth-"))
    with temporary_server(folder, "--nodes", "2") as client:
        work = MODES[mode][0](client, folder)
        for done in range(count + 1):  # the first one only warms up
            seconds.append(next(work))
            if done in (0, eighth, count - eighth, count):
                samples.append(take_sample(folder))
        print(f"After {eighth:,} → {count:,} {mode}\n")
        start, early, late, end = samples
        print_growth(start, early, late, end, eighth)
        medians = [statistics.median(seconds[1 + part * eighth :][:eighth]) for part in range(8)]
        print("median seconds in each eighth:", *(f"{median:.3f}" for median in medians), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("--count", type=int, help="at least 8. Default: 400 kills, 20,000 checkpoints or 1,000 jobs")
    args = parser.parse_args()
    end_in_order()
    measure(args.mode, max(8, args.count or MODES[args.mode][1]))
