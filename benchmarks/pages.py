"""Measure the web pages: time and size of each, and the server's CPU while many tabs poll. No Ray, no training.

``python benchmarks/pages.py [--jobs 10000] [--calls 200] [--seconds 30] [--database sqlite]``. A real server runs in its own process, over
the simulated cluster with 1,000 nodes. Page loads bypass the cache for polls.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
from control_plane import RUNNING, databases, p99
from page_data import add_past, add_sweep
from simulated import TOKEN, Server, fill, serving
from systems.system import end_in_order

from api.pages.polling import RENDERED
from api.pages.rendering import POLL

TABS, POLL_S = 50, 2.0
PAGES = (
    "/jobs", "/jobs?state=PENDING", "/jobs?q=77", "/jobs?label=team=team-7", "/jobs?cursor={last}",
    "/nodes", "/nodes/node-0", "/nodes/node-0/act",
    "/jobs/{usual}", "/jobs/{long}", "/jobs/{long}/incidents/1/0",
    *(f"/jobs/{{long}}/{part}" for part in ("incidents", "attempts", "ranks", "checkpoints", "events", "logs", "cancel")),
    "/jobs/{ended}/retry", "/submit", "/feed", "/usage", "/curves?job={long}&job={usual}", "/jobs/{sweep}",
)  # fmt: skip


@contextmanager
def signed_in(server: Server) -> Iterator[httpx.Client]:
    address = f"http://127.0.0.1:{server.port}"
    with httpx.Client(base_url=address, headers={"Origin": address}, trust_env=False, timeout=60) as client:
        client.post("/login", data={"token": TOKEN})
        yield client


def last_cursor(client: httpx.Client) -> str:
    """Return the cursor of the last page of jobs."""
    query = {"active_first": "true"}
    while following := client.get("/api/v1/jobs", params=query).json()["next_cursor"]:
        query["cursor"] = following
    return query["cursor"]


def load(client: httpx.Client, path: str, calls: int) -> str:
    """Return milliseconds of the first request, median and p99 of later ones, and kB before compression."""
    first = client.get(path).raise_for_status()
    times = [1000 * client.get(path).raise_for_status().elapsed.total_seconds() for _ in range(calls)]
    values = (1000 * first.elapsed.total_seconds(), statistics.median(times), p99(times), len(first.content) / 1000)
    return " | ".join(f"{value:.0f}" for value in values)


def poll(server: Server, client: httpx.Client, paths: Sequence[str], seconds: float) -> str:
    """Poll as the script does. Return the server's CPU in percent of a core, and the age of the oldest answer in seconds."""
    warm_up_s = 2 * POLL_S
    end = time.monotonic() + warm_up_s + seconds

    def tab(number: int) -> float:
        etag, oldest = "", 0.0
        time.sleep(POLL_S * number / TABS)
        while time.monotonic() < end:
            answer = client.get(paths[number % len(paths)], headers={POLL: "1", "If-None-Match": etag})
            etag, oldest = answer.headers["ETag"], max(oldest, time.time() - float(answer.headers[RENDERED]))
            time.sleep(POLL_S)
        return oldest

    with ThreadPoolExecutor(TABS) as pool:
        ages = pool.map(tab, range(TABS))
        time.sleep(warm_up_s)
        before = server.cpu_s
        time.sleep(seconds)
        return f"{100 * (server.cpu_s - before) / seconds:.1f} | {max(ages):.0f}"


def measure(url: str, folder: Path, jobs: int, calls: int, seconds: float, members: int = 1) -> Iterator[str]:
    """Yield the lines of the result tables."""
    running, pending = min(RUNNING, jobs // 2), jobs // 10
    fill(url, ended=jobs - running - pending, running=running, pending=pending)
    long, sweep = add_past(url, folder), add_sweep(url, members)
    with serving(url, folder) as server, signed_in(server) as client:
        yield f"A pass of the control loop takes {1000 * statistics.median(server.passes(6, grows=False)):.0f} ms.\n"
        usual = [job["id"] for job in client.get("/api/v1/jobs?state=RUNNING").json()["items"] if job["id"] != sweep]
        ended = client.get("/api/v1/jobs?state=SUCCEEDED").json()["items"][0]["id"]
        names = {"long": long, "sweep": sweep, "ended": ended, "usual": usual[0], "last": last_cursor(client)}
        head = "first, ms | median, ms | p99, ms | kB |\n|---|---|---|---|---|"
        yield f"| page | {head}"
        yield from (f"| `{page}` | {load(client, page.format(**names), calls)} |" for page in PAGES)
        yield f"\n| {TABS} tabs on | CPU, % of a core | oldest data, s |\n|---|---|---|"
        watched = ["/jobs", "/nodes", *(f"/jobs/{job}" for job in (long, *usual))]
        for name, count in {"the job list": 1, "10 different pages": 10, f"{TABS} different pages": TABS}.items():
            yield f"| {name} | {poll(server, client, watched[:count], seconds)} |"
        server.work()
        yield f"\n| while the control loop works | {head}"
        yield from (f"| `{page}` | {load(client, page.format(**names), calls)} |" for page in ("/jobs", "/nodes", "/jobs/{usual}"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=10_000, help="at least 100")
    parser.add_argument("--members", type=int, default=10_000, help="of one sweep, besides these jobs")
    parser.add_argument("--calls", type=int, default=200, help="per page, at least 2")
    parser.add_argument("--seconds", type=float, default=30, help="of each measurement with tabs")
    parser.add_argument("--database", default="sqlite", choices=["sqlite", "postgresql"])
    args = parser.parse_args()
    end_in_order()
    with tempfile.TemporaryDirectory(prefix="ks-bench-") as temporary:
        folder = Path(temporary)
        folder.chmod(0o755)  # PostgreSQL may run as another user
        with databases(args.database, folder) as new:
            for line in measure(new(), folder, args.jobs, args.calls, args.seconds, args.members):
                print(line, flush=True)


if __name__ == "__main__":
    main()
