"""What rank 0 of a trial or each node of a probe logs, and how a study reads it.

The script can write anything into that log. So a value that is not a plausible number is read as
unknown.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

FACTS_MARK = "keepstep-facts "
PROBE_MARK = "keepstep-probe "
PROBE_COMMAND = ("python", "-m", "keepstep.run.probe")
LONGEST_RECORD = 2000  # characters
LARGEST_NUMBER = 2**63


@dataclass(frozen=True)
class TrialFacts:
    """The size of a training. None means unknown. A known value is above 0."""

    gradient_bytes: int | None = None
    """Bytes of the trainable parameters of the whole model, not of one shard."""
    global_batch: int | None = None
    """Samples per step over all ranks, including gradient accumulation."""
    state_bytes: int | None = None
    """Bytes in one snapshot of rank 0, including what all ranks share.

    None if the script has no state.
    """


@dataclass(frozen=True)
class PreflightProbe:
    """What the nodes of a job offer. None means not measured."""

    ranks: int | None = None
    nodes: int | None = None
    bus_bytes_per_second: float | None = None
    """Bus bandwidth of an all-reduce, as in nccl-tests. None with one rank.
    An all-reduce of B bytes takes about ``latency_seconds + B * 2 * (ranks - 1) / ranks /
    bus_bytes_per_second``.
    """
    latency_seconds: float | None = None
    """Median time of an all-reduce of one number. None with one rank."""
    files: int | None = None
    """Files under ``inputs/`` and data files in the working directory, as rank 0 sees them."""
    total_bytes: int | None = None
    median_file_bytes: int | None = None
    """None without files."""
    walk_complete: bool = False
    """False if time ran out. Then ``files`` and ``total_bytes`` are lower bounds."""
    read_files_per_second: float | None = None
    """How fast one thread reads a random sample of the files.

    A large file counts by the part that was read. None without files.
    """
    read_bytes_per_second: float | None = None
    shared_memory_free_bytes: int | None = None
    """Capacity for snapshots on the node that has the least. All ranks of a node share it."""


def format_log_line(record: TrialFacts | PreflightProbe) -> str:
    """Return the log line, with its newline."""
    mark = FACTS_MARK if isinstance(record, TrialFacts) else PROBE_MARK
    return f"{mark}{json.dumps(asdict(record))}\n"


def read_facts(log: str) -> TrialFacts:
    """Return the last facts in ``log``. Without any, every field is None."""
    record = next(_iter_records(log, FACTS_MARK), {})
    return TrialFacts(
        **{field.name: _as_count(record.get(field.name)) or None for field in fields(TrialFacts)}
    )


def read_probe(log: str) -> PreflightProbe | None:
    """Return the last result of the probe in ``log``.

    Times, rates, ``ranks`` and ``nodes`` are above 0 or None.
    """
    record = next(_iter_records(log, PROBE_MARK), None)
    if record is None:
        return None
    return PreflightProbe(
        ranks=_as_count(record.get("ranks")) or None,
        nodes=_as_count(record.get("nodes")) or None,
        bus_bytes_per_second=_as_positive_float(record.get("bus_bytes_per_second")),
        latency_seconds=_as_positive_float(record.get("latency_seconds")),
        files=_as_count(record.get("files")),
        total_bytes=_as_count(record.get("total_bytes")),
        median_file_bytes=_as_count(record.get("median_file_bytes")),
        walk_complete=record.get("walk_complete") is True,
        read_files_per_second=_as_positive_float(record.get("read_files_per_second")),
        read_bytes_per_second=_as_positive_float(record.get("read_bytes_per_second")),
        shared_memory_free_bytes=_as_count(record.get("shared_memory_free_bytes")),
    )


def combine_probes(logs: Mapping[int, str], nodes: int) -> PreflightProbe:
    """Return the probe's result of rank 0, with the least free shared memory of all ``nodes``.

    ``logs`` are by rank. The free memory is None unless all nodes have reported.
    """
    by_rank = {rank: probe for rank, log in logs.items() if (probe := read_probe(log))}
    reported_nodes = sum(probe.nodes or 0 for probe in by_rank.values())
    free_bytes = (
        probe.shared_memory_free_bytes
        for probe in by_rank.values()
        if probe.shared_memory_free_bytes is not None
    )
    least_free_bytes = min(free_bytes, default=None) if reported_nodes >= nodes else None
    return replace(
        by_rank.get(0, PreflightProbe()),
        nodes=reported_nodes or None,
        shared_memory_free_bytes=least_free_bytes,
    )


def _iter_records(log: str, mark: str) -> Iterator[dict[str, Any]]:
    """Yield the JSON objects that follow ``mark``, newest first.

    Other output, such as a progress bar, may share their line.
    """
    end = len(log)
    while (start := log.rfind(mark + "{", 0, end)) >= 0:
        text = log[start + len(mark) : min(end, start + LONGEST_RECORD)]
        end = start
        try:
            yield json.JSONDecoder().raw_decode(text)[0]
        except (ValueError, RecursionError):
            continue


def _as_count(value: Any) -> int | None:
    return value if type(value) is int and 0 <= value < LARGEST_NUMBER else None


def _as_positive_float(value: Any) -> float | None:
    """Return a number as a float, or None unless it is positive and of a plausible size.

    The bounds also rule out NaN and infinity, and the exact type check rules out booleans.
    """
    return (
        float(value)
        if type(value) in (int, float) and 1 / LARGEST_NUMBER < value < LARGEST_NUMBER
        else None
    )
