"""Runs in every rank. Rank 0 logs the ``Probe``."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import keepstep
from keepstep.probe.collectives import all_reduce_of, gather
from keepstep.probe.files import measure_files
from keepstep.probe.network import measure_network
from keepstep.probe.plain import gather_by_tcp
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.trial_facts import Probe, to_line
from keepstep.snapshot.room import free_bytes

KIB = 1024


def main() -> None:
    environment, run = read_environment(), keepstep.start()
    own: list[float] = [free_bytes(environment.shm or Path("/dev/shm")) // KIB, int(run.local_rank == 0)]
    all_reduce = all_reduce_of(environment.framework, run) if run.world_size > 1 else None
    probe = replace(measure_files(Path.cwd()) if run.rank == 0 else Probe(), ranks=run.world_size)
    if all_reduce:
        rows = gather(all_reduce, run.rank, run.world_size, own)
        latency, bandwidth = measure_network(all_reduce, run.rank, run.world_size)
        probe = replace(probe, latency_seconds=latency, bus_bytes_per_second=bandwidth)
    else:
        rows = gather_by_tcp(environment, own) if run.world_size > 1 else [own]
    if rows:
        free, is_first = zip(*rows, strict=True)
        probe = replace(probe, shared_memory_free_bytes=int(min(free)) * KIB, nodes=int(sum(is_first)))
    if run.rank == 0:
        os.write(2, to_line(probe).encode())


if __name__ == "__main__":
    main()
