"""Measure how fast an input arrives on a node, beside a plain parallel copy from the same S3 server.

``python benchmarks/inputs.py [--rounds 3] [--url s3://bucket/folder]``. Without a URL, a local S3 server runs in its own process.
KeepStep's time includes both listings, the record and the cache.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import fsspec

from workers.contract.group_spec import CheckpointPolicy, GroupSpec, InputSpec, Resources, RestartPolicy, Timeouts
from workers.preparation.cache import NodeCache
from workers.preparation.context import PreparationContext
from workers.preparation.inputs import prepare_inputs

SHAPES = ((2, 256), (64, 8), (500, 0.1))  # files, and MiB of each


@contextlib.contextmanager
def s3_server() -> Iterator[None]:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    os.environ.update(AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test", AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}")
    command = [sys.executable, "-P", "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            while server.poll() is None:
                with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.1)
            yield
        finally:
            server.kill()


def plain_copy(url: str, folder: Path) -> None:
    filesystem, path = fsspec.url_to_fs(url, use_listings_cache=False)
    filesystem.get(path, str(folder / "data"), recursive=True, batch_size=32)


def as_input(url: str, folder: Path) -> None:
    policies = CheckpointPolicy(None, None, 1, 1), RestartPolicy(0, 0, 1), Timeouts(600)
    resources, inputs = Resources(1, 1, 0, 1, None, 1), (InputSpec("data", url),)
    spec = GroupSpec("job", 1, "plain", None, ("true",), {}, (), resources, None, str(folder / "job"), *policies, inputs=inputs)
    preparation = PreparationContext(spec, "node", folder, {}, {}, lambda: None)
    preparation.cache = NodeCache(folder / "cache", 1 << 40)
    with contextlib.closing(preparation):
        prepare_inputs(preparation, is_first=True)


def measure(url: str, rounds: int) -> dict[str, float]:
    """Return the median seconds of both ways, and KeepStep's speed as a share of the plain copy's."""
    seconds: dict[object, list[float]] = {plain_copy: [], as_input: []}
    for number in range(rounds):
        for copy in (plain_copy, as_input) if number % 2 else (as_input, plain_copy):
            with tempfile.TemporaryDirectory() as folder:
                began = time.perf_counter()
                copy(url, Path(folder))
                seconds[copy].append(time.perf_counter() - began)
                for thread in threading.enumerate():
                    if thread.name == "keepstep-call":  # the cache flushes its copy in the background
                        thread.join()
                os.sync()  # or the next copy would pay for this one
    plain, ours = (statistics.median(times) for times in seconds.values())
    return {"plain copy, s": plain, "input, s": ours, "share of the speed": plain / ours}


def measure_shapes(rounds: int = 3) -> dict[str, dict[str, float]]:
    """Return ``measure`` for few large, some medium and many small files on a local S3 server."""
    results = {}
    with s3_server():
        filesystem = fsspec.filesystem("s3")
        filesystem.mkdir("bench")
        for count, mib in SHAPES:
            filesystem.pipe(dict.fromkeys((f"bench/{count}/{number}" for number in range(count)), os.urandom(int(mib * 2**20))))
            results[f"{count} files of {mib} MiB"] = measure(f"s3://bench/{count}", rounds)
    return results


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--url")
    options = parser.parse_args()
    for shape, row in ({options.url: measure(options.url, options.rounds)} if options.url else measure_shapes(options.rounds)).items():
        print(f"| {shape} | " + " | ".join(f"{what}: {value:.2f}" for what, value in row.items()) + " |")
