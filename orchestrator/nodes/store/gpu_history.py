"""GPU use over time, of nodes and of jobs. ``gpu_use.history_slot`` bounds the rows of each.

A job's metric history cannot hold this: it is ordered by step, and a GPU also idles without steps.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Literal

from pydantic import TypeAdapter
from sqlalchemy import Connection, select

from orchestrator.database.statements import upsert
from orchestrator.database.tables import GPU_SAMPLES
from orchestrator.nodes.rules.gpu_use import GpuSample, history_slot, sample_gpus
from workers.contract.health import GpuUsage, Usage

OwnerColumn = Literal["node", "job_id"]
_SAMPLE = TypeAdapter(GpuSample)


def add_samples(connection: Connection, usage: Mapping[str, Usage], at: float) -> None:
    """Add a sample for each node that has GPUs, and for each job on them.

    ``usage``: by node name. ``at``: Unix seconds.
    """
    by_node = {name: {name: sample.gpus} for name, sample in usage.items() if sample.gpus}
    by_job: dict[str, dict[str, list[GpuUsage]]] = defaultdict(lambda: defaultdict(list))
    for name, sample in usage.items():
        for gpu in sample.gpus:
            if gpu.job_id is not None:
                by_job[gpu.job_id][name].append(gpu)
    _write_samples(connection, "node", by_node, at)
    _write_samples(connection, "job_id", by_job, at)


def read_samples(connection: Connection, column: OwnerColumn, owner: str) -> list[GpuSample]:
    """Return the samples of one node or job, oldest first."""
    texts = connection.scalars(select(GPU_SAMPLES.c.sample).where(GPU_SAMPLES.c[column] == owner))
    return sorted(map(_SAMPLE.validate_json, texts), key=lambda sample: sample.at)


def _write_samples(
    connection: Connection,
    column: OwnerColumn,
    by_owner: Mapping[str, Mapping[str, Sequence[GpuUsage]]],
    at: float,
) -> None:
    """Save one sample for each node or job in ``by_owner``, which has its GPUs by node name.

    ``history_slot`` maps the time to one of a fixed number of rows, so a new sample overwrites an
    old one and the table needs no pruning.
    """
    slot = history_slot(at)
    samples = {
        owner: _SAMPLE.dump_json(sample_gpus(gpus, at)).decode() for owner, gpus in by_owner.items()
    }
    upsert(
        connection,
        GPU_SAMPLES,
        [{column: owner, "slot": slot, "sample": text} for owner, text in samples.items()],
        (column, "slot"),
    )
