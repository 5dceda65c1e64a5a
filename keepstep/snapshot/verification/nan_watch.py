"""Tells from the samples of one stage whether NaN has ruined its weights. PURE."""

from __future__ import annotations

from keepstep.snapshot.verification.sketch import ReadingKind, StateSample, readings_equal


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
