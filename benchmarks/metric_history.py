"""Measure the metric history: its size in storage, the time to answer, and the cost for rank and agent.

``python benchmarks/metric_history.py [--steps 1000000]``. Ten metrics go through the real buffer and recorder into local storage. Their
values are random, which is the worst case for compression. A real server answers from its own process.
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
import timeit
from pathlib import Path

from control_plane import Client
from simulated import fill, serving, spec

from keepstep.rank.reporting.metric_buffer import MetricBuffer
from workers.metrics.recorder import MetricRecorder

NAMES = [f"metric_{number}" for number in range(10)]
STEPS_PER_FLUSH = 1000
CALLS = 20


def record(shm: Path, home: Path, steps: int) -> dict[str, float]:
    buffer, recorder = MetricBuffer(shm, 0, print), MetricRecorder(shm, str(home), 1, str)
    at, appends, flushes = time.time(), [], []
    for step in range(1, steps + 1):
        at += random.uniform(0.09, 0.11)
        values, began = {name: random.gauss() for name in NAMES}, time.perf_counter()
        buffer.append(step, at, values)
        appends.append(time.perf_counter() - began)
        if step % STEPS_PER_FLUSH == 0 or step == steps:
            flushes.append(timeit.timeit(recorder.flush, timer=time.process_time, number=1))
    return {
        "storage, MB": sum(file.stat().st_size for file in (home / "metrics").iterdir()) / 1e6,
        "rank 0, µs per step": 1e6 * statistics.median(appends),
        "agent, ms of CPU per flush": 1e3 * statistics.mean(flushes),
    }


def measure(folder: Path, steps: int) -> dict[str, float]:
    url = f"sqlite:///{folder}/keepstep.db"
    fill(url, ended=1, running=0, pending=0)
    with serving(url, folder) as server:
        job = Client(server).call("POST", "/api/v1/jobs", spec(0))["id"]
        results, client = record(folder, folder / "jobs" / job, steps), Client(server)

        def answer_ms(query: str, calls: int = CALLS) -> float:
            path = f"/api/v1/jobs/{job}/metrics?{query}"
            return 1e3 * statistics.median(timeit.repeat(lambda: client.call("GET", path)["items"][0], number=1, repeat=calls))

        return results | {
            "all curves, first request, ms": answer_ms("", 1),
            "all curves, ms": answer_ms(""),
            "one curve, ms": answer_ms(f"names={NAMES[0]}"),
            "all curves of the last 1.5 % of the steps, ms": answer_ms(f"from_step={steps * 985 // 1000}"),
        }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10**6)
    with tempfile.TemporaryDirectory() as temporary:
        for what, value in measure(Path(temporary), parser.parse_args().steps).items():
            print(f"| {what} | {value:.1f} |")
