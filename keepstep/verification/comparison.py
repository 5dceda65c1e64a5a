"""Compares a repeated step with its first run. PURE.

The distance of an array is sum|repeated - first| / sum|first - before|. In the mean, rounding to a
coarse type changes neither sum, so this also works for bfloat16. It would inflate a sum of squares.
``benchmarks/verification.py`` measures the error rates.
"""

from __future__ import annotations

import math
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from keepstep.protocol.verification import Verification
from keepstep.verification.sketch import (
    ReadingKind,
    SampleReading,
    StateSample,
    has_trained,
    readings_equal,
)

CLOSE = 0.01  # the largest distance that counts as rounding
DIFFERS = 0.03  # the smallest that counts as a fault, if it is typical of the arrays
DIFFERS_ALONE = 0.25  # likewise for one array, while the others show rounding
FEWEST_CHANGED = 24  # elements, for a distance that single roundings cannot move
LARGEST = 1e100  # stands for NaN and infinity
MOST_UPDATES = 16  # in one step; more may amplify rounding to any distance
MAX_NAMED = 4


class ValueDistance(NamedTuple):
    """How far apart two runs of a step have left one value.

    All figures are shares of its change in the first run.
    """

    path: str
    kind: ReadingKind
    is_equal: bool
    raw: float
    total: float  # beyond ``resolution``
    resolution: float  # the spacing of its type
    # Without the eighth of the elements that differ most. None if rounding could dominate it.
    trimmed: float | None


class StepComparison(NamedTuple):
    """The result of comparing a repeated step with its first run.

    ``detail`` continues a sentence that begins with the step. ``path``: of the value that has
    decided, unless all are equal.
    """

    verification: Verification
    detail: str
    path: str | None = None


def compare_step(
    before: StateSample, first: StateSample, repeated: StateSample, device_updates: int = 1
) -> StepComparison:
    """Compare two results of the step that began with ``before``. Only paths that both have count.

    ``device_updates``: how many updates the step has made on an accelerator."""
    first = {path: reading for path, reading in first.items() if path in repeated}
    if not has_trained(before, first):
        return StepComparison(
            Verification.UNVERIFIED, "changed nothing that was sampled both times"
        )
    with np.errstate(all="ignore"):  # the script may have turned warnings into errors
        distances = [
            measure_distance(path, before.get(path), reading, repeated[path])
            for path, reading in first.items()
        ]
    deciding = [
        each for each in distances if each.kind not in (ReadingKind.NUMBER, ReadingKind.HINT)
    ]
    has_arrays = any(each.kind is not ReadingKind.RATE for each in deciding)
    if not has_arrays:
        deciding = [each for each in distances if each.kind is not ReadingKind.HINT]
    verification, decisive = judge_distances(deciding)
    tolerance = CLOSE if verification.has_passed else 0.0
    hints = [
        each.path
        for each in distances
        if each.kind in (ReadingKind.NUMBER, ReadingKind.HINT)
        and each.total > tolerance
        and each is not decisive
    ]
    others = ", ".join(_describe_values(path, first, repeated) for path in hints[:MAX_NAMED])
    if verification.has_passed and others and not has_arrays:
        return StepComparison(
            Verification.UNVERIFIED,
            f"changed no array of a part, and these values differ: {others}",
        )
    if (
        verification is Verification.DIFFERS
        and device_updates > MOST_UPDATES
        and decisive
        and decisive.kind is not ReadingKind.RATE
    ):
        return StepComparison(
            Verification.UNVERIFIED,
            f"differs in {decisive.path}, but its {device_updates} updates may amplify rounding",
        )
    detail = _describe_result(verification, decisive, first, repeated)
    if verification.has_passed:
        detail += _describe_scope([each.path for each in deciding], before, first)
    if others:
        detail += (
            f". These values differ, as times would: {others}"
            if verification.has_passed
            else f". Also different: {others}"
        )
    return StepComparison(verification, detail, decisive.path if decisive else None)


def measure_distance(
    path: str, before: SampleReading | None, first: SampleReading, repeated: SampleReading
) -> ValueDistance:
    """Measure how far apart two runs of a step have left one value.

    A value that is new in this step, or has another size than before, counts as changed from
    zero.
    """
    old = _to_floats(first)
    new = _to_floats(repeated)
    if len(old) != len(new):
        return ValueDistance(path, first.kind, False, math.inf, math.inf, 0.0, None)
    base = (
        _to_floats(before)
        if before is not None and np.size(before.values) == len(old)
        else np.zeros(len(old))
    )
    changed = (old != base) | (new != base)
    change = abs(old - base)[changed]
    error = abs(new - old)[changed]
    spacing = first.epsilon * np.maximum(abs(old), abs(new))[changed]
    trimmed = None
    if first.kind in (ReadingKind.WEIGHT, ReadingKind.ARRAY) and len(error) >= FEWEST_CHANGED:
        kept = np.argsort(error)[: -(len(error) // 8 + 2)]
        trimmed = _divide_sums(error[kept], change[kept])
    total = _divide_sums((error - spacing).clip(0), change)
    return ValueDistance(
        path,
        first.kind,
        readings_equal(first, repeated),
        _divide_sums(error, change),
        total,
        _divide_sums(spacing, change),
        trimmed,
    )


def judge_distances(distances: list[ValueDistance]) -> tuple[Verification, ValueDistance | None]:
    """Return the verdict, and the value that has decided it."""
    unequal = [each for each in distances if not each.is_equal]
    if not unequal:
        return Verification.EXACT, None
    for each in unequal:
        if each.kind is ReadingKind.RATE and each.total >= DIFFERS:
            return Verification.DIFFERS, each
    large = [each for each in unequal if each.trimmed is not None]
    if large:  # kernels may round in other ways; then small ones prove nothing
        verification, decisive = _judge_large_arrays(large)
        doubtful = [
            each
            for each in unequal
            if each.kind is not ReadingKind.MINOR and each.total >= DIFFERS_ALONE
        ]
        return (
            (Verification.UNVERIFIED, doubtful[0])
            if verification.has_passed and doubtful
            else (verification, decisive)
        )
    for each in unequal:
        if each.total >= DIFFERS:
            return Verification.DIFFERS, each
    worst = max(unequal, key=lambda each: each.total + each.resolution)
    return (
        Verification.CLOSE if worst.total + worst.resolution <= CLOSE else Verification.UNVERIFIED,
        worst,
    )


def _judge_large_arrays(unequal: list[ValueDistance]) -> tuple[Verification, ValueDistance]:
    # A coarse type leaves most elements equal.
    trimmed = {each: each.trimmed for each in unequal if each.trimmed}
    if trimmed and (median(trimmed.values()) >= DIFFERS or max(trimmed.values()) >= DIFFERS_ALONE):
        return Verification.DIFFERS, next(each for each in trimmed if trimmed[each] >= DIFFERS)
    ordered = sorted(unequal, key=lambda each: each.raw)
    typical = ordered[(len(ordered) - 1) // 2]
    if typical.raw <= CLOSE and all(
        trimmed.get(each, 0.0) <= CLOSE and each.total < DIFFERS for each in unequal
    ):
        return Verification.CLOSE, typical
    return Verification.UNVERIFIED, ordered[-1]


def _to_floats(reading: SampleReading) -> Any:
    values = np.atleast_1d(np.asarray(reading.values, np.float64))
    return np.nan_to_num(values, nan=LARGEST).clip(-LARGEST, LARGEST)


def _divide_sums(parts: Any, whole: Any) -> float:
    if not parts.any():
        return 0.0
    return float(parts.sum()) / float(whole.sum()) if whole.any() else math.inf


def _describe_result(
    result: Verification, decisive: ValueDistance | None, first: StateSample, repeated: StateSample
) -> str:
    if decisive is None:
        return "had the same result as before the restart, bit for bit"
    figure = decisive.raw
    if result is Verification.CLOSE:
        return (
            "had the same result as before the restart, within the tolerance for rounding "
            f"({figure * 100:.2g} % of its update)"
        )
    value = _describe_values(decisive.path, first, repeated)
    if np.size(first[decisive.path].values) > 1 and 0 < figure < math.inf:
        value += f", by {figure * 100:.1f} % of its update"
    if result is Verification.UNVERIFIED:
        return f"differs in {value}. That may be rounding or a small fault"
    return f"had another result than before the restart. The first part that differs is {value}"


def _describe_scope(paths: list[str], before: StateSample, first: StateSample) -> str:
    """Name the parts that the step has changed, and the weights about whose updates it says
    nothing.
    """
    changed = [
        path
        for path in paths
        if path not in before or not readings_equal(before[path], first[path])
    ]
    idle = [
        path for path in paths if path not in changed and first[path].kind is ReadingKind.WEIGHT
    ]
    text = ", in samples of " + ", ".join(dict.fromkeys(path.partition("/")[0] for path in changed))
    return (
        f"{text}. It did not change the samples of {', '.join(idle[:MAX_NAMED])}" if idle else text
    )


def _describe_values(path: str, first: StateSample, repeated: StateSample) -> str:
    old = np.ravel(first[path].values)
    new = np.ravel(repeated[path].values)
    return f"{path} ({old[0]:.6g}, now {new[0]:.6g})" if len(old) == len(new) == 1 else path
