"""Tells from the samples of one stage whether NaN has ruined its weights. PURE."""

from __future__ import annotations

from keepstep.verification.sketch import Kind, Sample, are_equal


class NanWatch:
    """An array that has NaN in its first sample may hold it on purpose. So may a buffer, and so may any array hold infinity."""

    def __init__(self) -> None:
        self._first: Sample = {}
        self._clean: set[str] = set()  # paths without NaN in their first sample
        self._trained: set[str] = set()  # of these, the ones that have changed without getting NaN

    def is_ruined(self, sample: Sample) -> bool | None:
        """Return None if the sample proves nothing."""
        floats = {path: reading for path, reading in sample.items() if reading.epsilon}
        if weights := {path: reading for path, reading in floats.items() if reading.kind is Kind.WEIGHT}:
            counts = self._count_nan(weights)
            return any(counts.get(path) for path in self._clean) or self._is_mostly_nan(counts, set(weights))
        # A plain tree does not say which arrays are weights. Those that train are most of those that change.
        counts = self._count_nan({path: reading for path, reading in floats.items() if reading.kind is Kind.ARRAY})
        paths = self._trained or self._clean
        return None if paths.isdisjoint(counts) else self._is_mostly_nan(counts, paths)

    def _count_nan(self, sample: Sample) -> dict[str, int]:
        counts = {}
        for path, reading in sample.items():
            counts[path] = (reading.values != reading.values).tobytes().count(1)  # three times as fast as NumPy's sum
            first = self._first.setdefault(path, reading)
            if counts[path] or path in self._trained:
                continue
            if first is reading:
                self._clean.add(path)
            elif path in self._clean and not are_equal(first, reading):
                self._trained.add(path)
        return counts

    def _is_mostly_nan(self, counts: dict[str, int], paths: set[str]) -> bool:
        return 2 * sum(counts.get(path, 0) for path in paths) > sum(len(self._first[path].values) for path in paths)
