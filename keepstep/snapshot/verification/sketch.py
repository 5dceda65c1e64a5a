"""A sample of a rank's state, and the two samples around a step as bytes. PURE."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, NamedTuple

from keepstep.system.compat import StrEnum


class ReadingKind(StrEnum):
    """What a difference in a value proves."""

    RATE = "rate"  # a learning rate, which no kernel rounds
    WEIGHT = "weight"  # an array that only an update changes
    ARRAY = "array"
    MINOR = "minor"  # an array that may be all rounding noise, such as a bias before a norm
    NUMBER = "number"  # of a part. It may be a time
    HINT = "hint"  # a metric. It may be a time too, so it only helps to find a cause


class SampleReading(NamedTuple):
    """The sampled values of one leaf.

    ``values``: a float, or a NumPy array with one axis. ``epsilon``: the relative spacing of its
    original type; 0 for integers.
    """

    kind: ReadingKind
    values: Any
    epsilon: float = 0.0


# The path within a part, and a number or a live array.
SelectedLeaves = Iterable[tuple[str, ReadingKind, Any]]
# Takes the part as it is now, and holds none of its arrays.
LeafSelector = Callable[[Any], SelectedLeaves]
StateSample = dict[str, SampleReading]  # by path, which starts with the name of a part


def pack_sample(sample: StateSample) -> bytes:
    """Return a line of JSON with a row for each reading, followed by the values."""
    rows = []
    chunks = []
    for path, (kind, values, epsilon) in sample.items():
        data = _to_bytes(values)
        type_code = "d" if isinstance(values, float) else values.dtype.char
        chunks.append(data)
        rows.append((path, kind, epsilon, type_code, len(data)))
    return b"".join([_encode_rows(tuple(rows)), *chunks])


@lru_cache(maxsize=4)  # they rarely change
def _encode_rows(rows: tuple[Any, ...]) -> bytes:
    return json.dumps(rows).encode() + b"\n"


def unpack_sample(data: bytes) -> tuple[StateSample, bytes]:
    """Return the first sample in ``data``, and the bytes after it.

    A float becomes an array. Raises ValueError, TypeError.
    """
    import numpy as np

    line, _, data = data.partition(b"\n")
    sample = {}
    rest = memoryview(data)
    for path, kind, epsilon, dtype, size in json.loads(line):
        values = np.frombuffer(bytes(rest[:size]), dtype)
        sample[path] = SampleReading(ReadingKind(kind), values, float(epsilon))
        rest = rest[size:]
    return sample, bytes(rest)


def readings_equal(first: SampleReading, second: SampleReading) -> bool:
    """Compare bit for bit, so that NaN equals itself."""
    return _to_bytes(first.values) == _to_bytes(second.values)


def _to_bytes(values: Any) -> bytes:
    return struct.pack("d", values) if isinstance(values, float) else values.tobytes()


def has_trained(before: StateSample, after: StateSample) -> bool:
    """Return whether the state shows an update between the samples ``before`` and ``after``.

    Weights are the best evidence, because only an update changes them. So other arrays decide only
    if the state has no weights, and plain numbers only if it has no arrays at all.
    """
    for kinds in (
        (ReadingKind.WEIGHT,),
        (ReadingKind.ARRAY, ReadingKind.MINOR),
        (ReadingKind.NUMBER, ReadingKind.RATE),
    ):
        paths = [path for path, reading in after.items() if reading.kind in kinds]
        if paths:
            return any(
                path in before and not readings_equal(before[path], after[path]) for path in paths
            )
    return False
