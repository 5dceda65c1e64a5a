"""A sample of a rank's state, and what it shows: an update, or weights that NaN has ruined. PURE.

A sketch is the two samples around a step, as bytes. ``sampling`` takes samples, and ``comparison``
compares a repeated step with its sketch.
"""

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
    # Evidence, which never decides a verdict. Each stands for the ``DifferenceCause`` of its name.
    OPTIMIZER = "optimizer"
    DATA_LENGTH = "data_length"
    MODE = "mode"
    GENERATOR = "generator"
    BATCH = "batch"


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


class NanWatch:
    """Detects from samples that NaN has ruined a stage's weights.

    A buffer may hold NaN on purpose, and so may an array that has it in its first sample. Any
    array may hold infinity.

    ``follows_nan``: the restored state or the stage before was ruined, so NaN in the first sample
    is not on purpose.
    """

    def __init__(self, follows_nan: bool = False) -> None:
        self._follows_nan = follows_nan
        self._ruined_paths: set[str] = set()  # paths with NaN, while the weights count as ruined
        self._first_readings: StateSample = {}
        self._clean_paths: set[str] = set()  # paths without NaN in their first sample
        # Of these, the ones that have changed without getting NaN.
        self._trained_paths: set[str] = set()

    def is_ruined(self, sample: StateSample) -> bool | None:
        """Return whether NaN has ruined the weights, or None if the sample proves nothing."""
        weights = _select_floats(sample, ReadingKind.WEIGHT)
        # If the sample does not say which arrays are weights, look at all its major arrays.
        nan_counts = self._count_nan(weights or _select_floats(sample, ReadingKind.ARRAY))
        paths_with_nan = {path for path, count in nan_counts.items() if count}
        # The state was ruined before this stage began, so any NaN in the first sample counts.
        if self._follows_nan and nan_counts:
            self._follows_nan = False
            self._ruined_paths = paths_with_nan
        # The weights stay ruined until we see one of the ruined arrays without NaN. An array that
        # is missing from this sample proves nothing.
        healed_paths = {path for path in self._ruined_paths if nan_counts.get(path) == 0}
        if self._ruined_paths and not healed_paths:
            return True
        self._clean_paths |= healed_paths
        is_ruined = self._judge(nan_counts, are_weights=bool(weights))
        self._ruined_paths = paths_with_nan if is_ruined else set()
        return is_ruined

    def _judge(self, nan_counts: dict[str, int], are_weights: bool) -> bool | None:
        """Return whether these counts of NaN by path mean ruin, or None if they cannot tell."""
        # Known weights are ruined by any NaN in an array that began without it, or if most of their
        # values are NaN.
        if are_weights:
            has_new_nan = any(nan_counts.get(path) for path in self._clean_paths)
            return has_new_nan or self._is_mostly_nan(nan_counts, set(nan_counts))
        # We don't know which arrays are weights, but most of those that training changes are. So
        # judge those. Until one has changed, judge all arrays that began without NaN.
        paths = self._trained_paths or self._clean_paths
        if paths.isdisjoint(nan_counts):
            return None
        return self._is_mostly_nan(nan_counts, paths)

    def _count_nan(self, sample: StateSample) -> dict[str, int]:
        """Return the number of NaN in each reading. Note which paths are clean, and which train.

        A path is *clean* if its first sample had no NaN. It *trains* if it is clean, and has
        changed since without getting NaN.
        """
        counts = {}
        for path, reading in sample.items():
            is_nan = reading.values != reading.values
            counts[path] = is_nan.tobytes().count(1)  # three times as fast as NumPy's sum
            first = self._first_readings.setdefault(path, reading)
            if counts[path] or path in self._trained_paths:
                continue
            if first is reading:  # we see this path for the first time
                self._clean_paths.add(path)
            elif path in self._clean_paths and not readings_equal(first, reading):
                self._trained_paths.add(path)
        return counts

    def _is_mostly_nan(self, nan_counts: dict[str, int], paths: set[str]) -> bool:
        nan_count = sum(nan_counts.get(path, 0) for path in paths)
        value_count = sum(len(self._first_readings[path].values) for path in paths)
        return 2 * nan_count > value_count


def _select_floats(sample: StateSample, kind: ReadingKind) -> StateSample:
    """Return the readings of this kind, except those of integers, which have no epsilon."""
    return {
        path: reading
        for path, reading in sample.items()
        if reading.epsilon and reading.kind is kind
    }
