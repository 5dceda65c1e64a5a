"""Time a day's work through the CLI, REST, the client and the pages, at a usual size and at ten times that.

``python benchmarks/features.py`` prints one table, in about 5 minutes. Where a plain tool does the same work, it is timed too.
"""

import argparse
import csv
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import httpx
from systems.keepstep import KEEPSTEP, KeepStep
from systems.system import SCRIPTS, end_in_order, environment

from keepstep.client.client import Client

SCALES = (1, 10)
CODE_FILES, OUTPUTS, LOG_LINES, STEPS, PARAMETERS, MODEL_MB, JOBS = 2000, 2000, 50_000, 2000, 2000, 50, 50  # at the usual size
PLAIN = "plain: "


class Bench:
    """A running server, and the seconds by feature, interface and scale."""

    def __init__(self, state_dir: Path, folder: Path) -> None:
        self.state_dir, self.folder = state_dir, folder
        self.client = Client(state_dir=state_dir)
        token = (state_dir / "token").read_text().strip()
        self.http = httpx.Client(base_url=self.client.address, headers={"Authorization": f"Bearer {token}"}, timeout=None)
        self.seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def time(self, feature: str, works: dict[str, Callable[[], Any]]) -> None:
        for interface, work in works.items():
            began = time.perf_counter()
            work()
            self.seconds[feature][interface].append(time.perf_counter() - began)
            print(f"  {feature}, {interface}: {self.seconds[feature][interface][-1]:.2f} s", file=sys.stderr, flush=True)

    def cli(self, *arguments: str | Path) -> None:
        command = [sys.executable, *KEEPSTEP, *map(str, arguments), "--state-dir", str(self.state_dir)]
        subprocess.run(command, env=environment(), cwd=self.folder, check=True, stdout=subprocess.DEVNULL)

    def get(self, path: str) -> None:
        with self.http.stream("GET", path) as response:
            for _ in response.raise_for_status().iter_raw():
                pass

    def shell(self, command: str) -> None:
        subprocess.run(command, shell=True, cwd=self.folder, check=True, stdout=subprocess.DEVNULL)

    def run_job(self, name: str, script: str, *sizes: int, **fields: Any) -> Path:
        """Run a script with the code folder to its end, and return the job's folder."""
        shutil.copy(SCRIPTS / script, self.folder / "code")
        env = {"BENCH_FOLDER": str(self.folder), "OMP_NUM_THREADS": "1"}
        spec = {"name": name, "command": ["python", script, *map(str, sizes)], "working_dir": "code", "env": env, **fields}
        (self.folder / "job.json").write_text(json.dumps(spec))
        self.cli("submit", "--wait", "job.json")
        return self.state_dir / "storage" / "jobs" / self.client.get(name)["id"]


def time_results(bench: Bench, scale: int) -> None:
    name = f"results-{scale}"
    rest, page = f"/api/v1/jobs/{name}", f"/jobs/{name}"
    for number in range(CODE_FILES * scale):
        (package := bench.folder / f"code/package_{number // 100}").mkdir(parents=True, exist_ok=True)
        (package / f"module_{number}.py").write_text(f"VALUE = '{random.randbytes(random.randrange(2000)).hex()}'\n")
    bench.shell("sync")
    submitted_at = time.time()
    home = bench.run_job(name, "daily_work.py", LOG_LINES * scale, STEPS * scale, OUTPUTS * scale, outputs={"samples": "out"})
    finished_at = time.time()

    feature = f"start a job with {CODE_FILES:,} files of code"
    bench.seconds[feature]["CLI"].append(float((bench.folder / "began").read_text()) - submitted_at)
    bench.time(feature, {f"{PLAIN}`tar`, there and back": lambda: bench.shell("mkdir unpacked && tar cz code | tar xz -C unpacked")})
    feature = f"store {OUTPUTS:,} outputs, and end the job"
    bench.seconds[feature]["CLI"].append(finished_at - float((bench.folder / "ended").read_text()))
    bench.shell("sync")
    bench.time(feature, {f"{PLAIN}`cp -r` and `sync`": lambda: bench.shell(f"cp -r {home}/work/out copied && sync")})
    bench.time(
        "download them",
        {
            "CLI": partial(bench.cli, "download", name, "samples"),
            "REST": partial(bench.get, f"{rest}/files/download?path=outputs/samples"),
            f"{PLAIN}`tar`, there and back": lambda: bench.shell("tar c copied | tar x -C unpacked"),
        },
    )
    bench.time("list the job's files", {"CLI": partial(bench.cli, "job", "files", name), "first page": partial(bench.get, f"{page}/files")})
    bench.time(
        f"read a log of {LOG_LINES:,} lines",
        {
            "CLI": partial(bench.cli, "logs", name),
            "REST": partial(bench.get, f"{rest}/logs"),
            "client": partial(bench.client.logs, name),
        },
    )
    bench.time(
        f"export 20 metrics of {STEPS:,} steps",
        {
            "CLI": partial(bench.cli, "job", "metrics", name, "--csv"),
            "client": lambda: sum(1 for _ in bench.client.metric_values(name)),
            f"{PLAIN}`csv.writer`": partial(write_csv, bench.folder / "plain.csv", 20 * STEPS * scale),
        },
    )
    bench.time("show their curves", {"CLI": partial(bench.cli, "job", "metrics", name), "page": partial(bench.get, page)})
    job_id = bench.client.get(name)["id"]
    bench.shell(f"cp -r {home} home && sync")
    bench.time("delete that job", {"REST": partial(bench.client.delete, job_id), f"{PLAIN}`rm -r`": lambda: bench.shell("rm -r home")})


def write_csv(file: Path, rows: int) -> None:
    with file.open("w") as output:
        csv.writer(output).writerows(["name", row, "2027-01-01T00:00:00.000Z", *[round(random.random(), 8)] * 3] for row in range(rows))


def time_state(bench: Bench, scale: int) -> None:
    name = f"state-{scale}"
    (bench.folder / "code").mkdir()
    bench.run_job(name, "many_tensors.py", PARAMETERS * scale, MODEL_MB * scale, resources={"memory_gb": 4})
    restore = json.loads((bench.folder / "restore.json").read_text())
    row = bench.seconds[f"restore {PARAMETERS:,} parameters with AdamW, in CPU time"]
    row["script"].append(restore["KeepStep"])
    row[f"{PLAIN}`torch.load`"].append(restore["plain"])
    bench.time(
        f"export a model of {MODEL_MB} MB from beside them",
        {
            "CLI": partial(bench.cli, "job", "checkpoints", "export", name, "-o", "model.safetensors"),
            "REST": partial(bench.get, f"/api/v1/jobs/{name}/checkpoints/latest/export?format=safetensors"),
            f"{PLAIN}`cp` and `sync`": lambda: bench.shell("cp model.safetensors copied && sync"),
        },
    )


def time_lists(bench: Bench, scale: int) -> None:
    for _ in range(JOBS * scale):
        spec = {"command": ["true"], "labels": {"kind": "waiting"}, "resources": {"nodes": 2}}
        bench.http.post("/api/v1/jobs", json=spec).raise_for_status()
    bench.time(
        f"list {JOBS} waiting jobs",
        {
            "CLI": partial(bench.cli, "ls"),
            "client": partial(bench.client.list, limit=JOBS * scale),
            "first page": partial(bench.get, "/jobs"),
        },
    )
    bench.time("show the status", {"CLI": partial(bench.cli, "status"), "REST": partial(bench.get, "/api/v1/status")})
    bench.time("show the usage", {"CLI": partial(bench.cli, "usage"), "page": partial(bench.get, "/usage")})
    bench.time("cancel them", {"CLI": partial(bench.cli, "cancel", "--label", "kind=waiting")})


def format_table(seconds: dict[str, dict[str, list[float]]]) -> str:
    lines = ["| work | through | usual size | ten times that | growth | against the plain tool, at ten times |", "|---" * 6 + "|"]
    for feature, by_interface in seconds.items():
        tool = next((name for name in by_interface if name.startswith(PLAIN)), None)
        for number, (interface, (usual, large)) in enumerate(item for item in by_interface.items() if item[0] != tool):
            comparison = f"{large / by_interface[tool][1]:.1f} times {tool.removeprefix(PLAIN)}" if tool else ""
            lines.append(
                f"| {'' if number else feature} | {interface} | {usual:.2f} s | {large:.2f} s | {large / usual:.1f} | {comparison} |"
            )
    return "\n".join(lines)


def main() -> None:
    parts = {"results": time_results, "state": time_state, "lists": time_lists}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=parts, default=list(parts))
    args = parser.parse_args()
    end_in_order()
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as home:
        (state_dir := Path(home, "service")).mkdir()
        with KeepStep("KeepStep", "", {}, nodes=1).up(state_dir):
            bench = Bench(state_dir, Path(home))
            try:
                for part in args.parts:
                    for scale in SCALES:
                        bench.folder = Path(tempfile.mkdtemp(dir=home))
                        parts[part](bench, scale)
            finally:
                print(format_table({name: row for name, row in bench.seconds.items() if all(len(each) == 2 for each in row.values())}))


if __name__ == "__main__":
    main()
