"""Tells from the samples of one stage whether NaN has ruined its weights. PURE."""

from __future__ import annotations

from keepstep.verification.sketch import ReadingKind, StateSample, readings_equal


class NanWatch:
    """Detects from samples that NaN has ruined a stage's weights.

    An array that has NaN in its first sample may hold it on purpose. So may a buffer, and so may
    any array hold infinity.

    ``follows_nan``: the restored state or the stage before was ruined, so NaN in the first sample
    is not on purpose.
    """

    def __init__(self, follows_nan: bool = False) -> None:
        self._follows_nan = follows_nan
        self._ruined: set[str] = set()  # paths with NaN, while the weights count as ruined
        self._first: StateSample = {}
        self._clean: set[str] = set()  # paths without NaN in their first sample
        self._trained: set[str] = set()  # of these, the ones that have changed without getting NaN

    def is_ruined(self, sample: StateSample) -> bool | None:
        """Return whether NaN has ruined the weights, or None if the sample proves nothing."""
        floats = {path: reading for path, reading in sample.items() if reading.epsilon}
        weights = {
            path: reading for path, reading in floats.items() if reading.kind is ReadingKind.WEIGHT
        }
        counts = self._count_nan(
            weights
            or {
                path: reading
                for path, reading in floats.items()
                if reading.kind is ReadingKind.ARRAY
            }
        )
        if self._follows_nan and counts:
            self._follows_nan, self._ruined = False, {path for path in counts if counts[path]}
        restored = {path for path in self._ruined if counts.get(path) == 0}
        if self._ruined and not restored:  # a sample may lack some parts
            return True
        self._clean |= restored
        is_ruined = self._judge(counts, are_weights=bool(weights))
        self._ruined = {path for path in counts if counts[path]} if is_ruined else set()
        return is_ruined

    def _judge(self, counts: dict[str, int], are_weights: bool) -> bool | None:
        if are_weights:
            return any(counts.get(path) for path in self._clean) or self._is_mostly_nan(
                counts, set(counts)
            )
        # A plain tree does not say which arrays are weights. Those that train are most of those
        # that change.
        paths = self._trained or self._clean
        return None if paths.isdisjoint(counts) else self._is_mostly_nan(counts, paths)

    def _count_nan(self, sample: StateSample) -> dict[str, int]:
        counts = {}
        for path, reading in sample.items():
            # Three times as fast as NumPy's sum.
            counts[path] = (reading.values != reading.values).tobytes().count(1)
            first = self._first.setdefault(path, reading)
            if counts[path] or path in self._trained:
                continue
            if first is reading:
                self._clean.add(path)
            elif path in self._clean and not readings_equal(first, reading):
                self._trained.add(path)
        return counts

    def _is_mostly_nan(self, counts: dict[str, int], paths: set[str]) -> bool:
        return 2 * sum(counts.get(path, 0) for path in paths) > sum(
            len(self._first[path].values) for path in paths
        )
