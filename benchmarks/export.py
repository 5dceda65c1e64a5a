"""Memory and time of `keepstep checkpoints export`, for a sharded model, beside the size of its largest tensor."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.shards import make_sharded_node
from workers.checkpoint.writer import commit_checkpoint, write_share

RANKS, COLUMNS = 2, 1024
PEAK = "import atexit; atexit.register(lambda: print(open('/proc/self/status').read().partition('VmHWM:')[2].split()[0]))"  # KiB


def store(folder: Path, tensors: int, tensor_mib: int) -> str:
    """Write a checkpoint whose tensors are split between two ranks, and return its folder."""
    rows = (tensor_mib << 20) // (4 * COLUMNS * RANKS)
    shard = np.random.default_rng(0).random((rows, COLUMNS), np.float32)
    with tempfile.TemporaryDirectory(dir=folder) as slots:
        for rank in range(RANKS):
            model = {f"w{i}": make_sharded_node((rows * RANKS, COLUMNS), ["S(0)"], (rows * rank, 0), shard) for i in range(tensors)}
            SnapshotWriter(Path(slots), RankPosition(rank, RANKS, rank, RANKS, 0), 0).write(1, {}, {"parts": {"model": model}}, pin=False)
        share = write_share(Path(slots), str(folder), 1, 1, 0, 0, 1, range(RANKS))
    return commit_checkpoint(str(folder), "job", 1, 0, 1, RANKS, [share], 0.0, 1.0).url


def measure(checkpoint: str, format: str) -> tuple[float, float]:
    """Return (peak resident MiB, seconds) of the command."""
    with tempfile.TemporaryDirectory() as out:
        program = f"{PEAK}; from keepstep.cli.main import main; main()"
        command = [sys.executable, "-c", program, "checkpoints", "export", checkpoint, "--format", format, "-o", f"{out}/model"]
        began = time.perf_counter()
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        return int(done.stdout) / 1024, time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensors", type=int, default=16)
    parser.add_argument("--tensor-mib", type=int, default=64)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as small, tempfile.TemporaryDirectory() as large:
        tiny, model = store(Path(small), 1, 1), store(Path(large), options.tensors, options.tensor_mib)
        print(
            f"{options.tensors} tensors of {options.tensor_mib} MiB\n\n| format | peak | above a model of 1 MiB | time |\n|---|---|---|---|"
        )
        for format in ("safetensors", "dcp"):
            (base, _), (peak, seconds) = measure(tiny, format), measure(model, format)
            print(f"| {format} | {peak:.0f} MiB | {peak - base:.0f} MiB | {seconds:.1f} s |")


if __name__ == "__main__":
    main()
