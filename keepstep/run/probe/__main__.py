"""Runs in every rank. The first rank of each node logs its ``PreflightProbe``."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.trial_facts import PreflightProbe, format_log_line
from keepstep.run.probe.files import measure_files
from keepstep.run.probe.network import measure_network
from keepstep.run.start import start
from keepstep.system.free_memory import free_bytes


def main() -> None:
    """Measure files, shared memory and the network, and log one probe for each node."""
    config = read_environment()
    run = start()
    free_shm_bytes = free_bytes(config.shm or Path("/dev/shm"))
    all_reduce = run.adapter.open_all_reduce() if run.world_size > 1 else None
    # Only rank 0 measures the files, but all ranks must take part in the all-reduces.
    probe = measure_files(Path.cwd()) if run.rank == 0 else PreflightProbe()
    probe = replace(probe, ranks=run.world_size)
    if all_reduce:
        latency, bandwidth = measure_network(all_reduce, run.rank, run.world_size)
        probe = replace(probe, latency_seconds=latency, bus_bytes_per_second=bandwidth)
    # Each node has its own shared memory, so each logs a result. The study combines them.
    if run.local_rank == 0:
        probe = replace(probe, nodes=1, shared_memory_free_bytes=free_shm_bytes)
        os.write(2, format_log_line(probe).encode())  # 2 is stderr


if __name__ == "__main__":
    main()
