"""Shows what grows over many kills, checkpoints or jobs. It compares each process after an eighth of the run and at its end.

    python benchmarks/growth.py kills|checkpoints|jobs [--count N] [--minutes M]

CPU time is per kill, checkpoint or job, in the first and the last eighth. Unlike seconds, it means something on a busy machine.
After the minutes, Ctrl-C or an error, it reports what it has.
"""

import argparse
import math
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import kills
import psutil
from systems.system import SCRIPTS, START_LIMIT_S, Job, end_in_order, wait_for

from api.cli.temporary_server import temporary_server
from keepstep.client.client import Client
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from workers.system.processes import CLUSTER_MARK, read_variable

JOBS_AT_ONCE = 3
SMALL_MB = 5  # such processes only wait
READINGS = 5  # the least counts, because files and threads come and go
# By a part of the command line. Ranks and standbys are forks of a launcher.
NAMES = {"keepstep.cli.main up": "server", "ray.driver": "driver", "local_nodes": "node supervisor", "launcher": "launcher or rank"}


class Usage(NamedTuple):
    name: str
    rss_mb: float
    private_mb: float  # without mapped files, whose pages the kernel may drop. That would hide a leak
    files: int
    threads: int
    cpu_s: float


class Sample(NamedTuple):
    done: int
    processes: dict[psutil.Process, Usage]
    folders: dict[str, str]


def kill_ranks(client: Client, folder: Path) -> Iterator[float]:
    """Yield the seconds of each recovery."""
    spec = {"name": "growth", "framework": "pytorch", "command": ["python", "tiny.py"], "working_dir": str(SCRIPTS)}
    nodes = {"env": {"OMP_NUM_THREADS": "1", "BENCH_FOLDER": str(folder)}, "resources": {"nodes": 2, "memory_gb": 1}}
    client.submit({**spec, **nodes, "checkpoint": {"every_steps": 100}, "restart": {"max_infrastructure": 1000}})
    job = Job(folder, 2, time.time())
    kills.first_step(job)
    while True:
        yield kills.kill(job).seconds


def await_checkpoints(client: Client, folder: Path) -> Iterator[float]:
    """Yield the seconds between checkpoints. The job has one rank, because two would seldom pin the same step at this pace."""
    spec = {"name": "growth", "framework": "plain", "command": ["python", "tiny_numpy.py"], "working_dir": str(SCRIPTS)}
    client.submit({**spec, "resources": {"memory_gb": 1}, "checkpoint": {"every_steps": 1}})
    seen: set[Path] = set()
    while True:
        begun = time.monotonic()
        new = wait_for(lambda: list_manifests(folder) - seen, START_LIMIT_S, "a checkpoint")
        seen.add(min(new))
        yield time.monotonic() - begun


def list_manifests(folder: Path) -> set[Path]:
    with suppress(FileNotFoundError):  # retention removes folders meanwhile
        return set(folder.glob("storage/jobs/*/checkpoints/*/manifest.json"))
    return set()


def run_jobs(client: Client, folder: Path) -> Iterator[float]:
    """Yield the seconds from each submit to the job's end."""
    spec = {"name": "short", "framework": "plain", "command": ["python", "-c", "print(1)"], "resources": {"memory_gb": 0.5}}
    running: list[tuple[float, str]] = []
    while True:
        while len(running) < JOBS_AT_ONCE:
            running.append((time.monotonic(), client.submit(spec)["id"]))
        begun, job_id = running.pop(0)
        job = client.wait(job_id, START_LIMIT_S)
        if job["state"] != "SUCCEEDED":
            raise RuntimeError(f"a job failed: {job['message']}")
        yield time.monotonic() - begun


# The work, its default count, and the count between two samples.
MODES = {"kills": (kill_ranks, 400, 50), "checkpoints": (await_checkpoints, 20_000, 250), "jobs": (run_jobs, 1000, 25)}


def read_usage(process: psutil.Process) -> Usage:
    command = " ".join(process.cmdline())
    name = next((name for part, name in NAMES.items() if part in command), process.name())
    memory = process.memory_info()
    private = memory.rss - memory.shared
    return Usage(name, memory.rss / 1e6, private / 1e6, process.num_fds(), process.num_threads(), sum(process.cpu_times()[:2]))


def describe_size(paths: Iterable[Path]) -> str:
    sizes = []
    for path in paths:
        with suppress(FileNotFoundError):
            sizes.append(path.lstat().st_size)
    return f"{sum(sizes):,} bytes in {len(sizes):,} files"


def take_sample(folder: Path, done: int) -> Sample:
    cluster = embedded_cluster.find_cluster(folder)
    assert cluster is not None
    marked = [process for process in psutil.process_iter() if read_variable(process.pid, CLUSTER_MARK) == cluster.id]
    least: dict[psutil.Process, Usage] = {}
    for _ in range(READINGS):
        for process in {*marked, *psutil.Process().children(recursive=True)}:
            with suppress(psutil.Error):
                usage = read_usage(process)
                least[process] = Usage._make(map(min, usage, least.get(process, usage), strict=True))
        time.sleep(0.1)
    files = {
        "Ray's logs": Path(cluster.temp_dir).glob("ray*/session_2*/logs/**/*"),
        "the server's logs": folder.glob("*.log*"),
        "database": folder.glob("*.db"),
        "shared memory": cluster_record.cluster_shm_folder(cluster.id).rglob("*"),
    }
    return Sample(done, least, {name: describe_size(paths) for name, paths in files.items()})


def describe_change(old: float, new: float) -> str:
    return f"{old:.1f} → {new:.1f} ({new / old - 1:+.0%})"


def print_growth(start: Sample, early: Sample, late: Sample, end: Sample) -> None:
    """Leave out the processes that did not live through the whole run."""
    print("| process | RSS, MB | private, MB | open files | threads | CPU, ms |\n|---|---|---|---|---|---|")
    for process in sorted(start.processes.keys() & end.processes.keys(), key=lambda process: end.processes[process].name):
        old, new = early.processes[process], end.processes[process]
        if new.rss_mb < SMALL_MB:
            continue
        first_ms = 1000 * (old.cpu_s - start.processes[process].cpu_s) / early.done
        last_ms = 1000 * (new.cpu_s - late.processes[process].cpu_s) / (end.done - late.done)
        memory = f"{describe_change(old.rss_mb, new.rss_mb)} | {describe_change(old.private_mb, new.private_mb)}"
        print(f"| {new.name} | {memory} | {old.files} → {new.files} | {old.threads} → {new.threads} | {first_ms:.1f} → {last_ms:.1f} |")
    print(f"\nprocesses: {len(early.processes)} → {len(end.processes)}")
    for name, size in early.folders.items():
        print(f"{name}: {size} → {end.folders[name]}")


def print_report(mode: str, samples: Sequence[Sample], seconds: Sequence[float]) -> None:
    if len(samples) < 3 or samples[-1].done < 8:
        print(f"Too few {mode} to compare")
        return
    start, *middle, end = samples
    eighth = end.done // 8
    early = min(middle, key=lambda sample: abs(sample.done - eighth))
    late = min(middle, key=lambda sample: abs(end.done - sample.done - eighth))
    print(f"\nAfter {early.done:,} → {end.done:,} {mode}\n")
    print_growth(start, early, late, end)
    medians = [statistics.median(seconds[1 + part * eighth :][:eighth]) for part in range(8)]
    print("median seconds in each eighth:", *(f"{median:.3f}" for median in medians), flush=True)


def measure(mode: str, count: int, minutes: float) -> None:
    """Sample in a thread, or checkpoints would come and go uncounted."""
    start_work, _, apart = MODES[mode]
    begun, samples, seconds = time.monotonic(), [], []
    folder = Path(tempfile.mkdtemp(prefix="keepstep-growth-"))
    with temporary_server(folder, "--nodes", "2") as client, ThreadPoolExecutor(1) as sampler:
        try:
            for done, took_s in enumerate(start_work(client, folder)):  # the first one only warms up
                seconds.append(took_s)
                elapsed_s = time.monotonic() - begun
                is_last = done == count or elapsed_s > 60 * minutes
                if is_last or done % min(apart, count // 8) == 0:
                    print(f"{done:,} of {count:,} {mode} after {elapsed_s:.0f} s", flush=True)
                    samples.append(sampler.submit(take_sample, folder, done))
                    if mode != "checkpoints":
                        samples[-1].result()
                if is_last:
                    break
        finally:
            print_report(mode, [sample.result() for sample in samples], seconds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("--count", type=int, help="at least 8. Default: 400 kills, 20,000 checkpoints or 1,000 jobs")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop early after this time")
    args = parser.parse_args()
    end_in_order()
    measure(args.mode, max(8, args.count or MODES[args.mode][1]), args.minutes)
