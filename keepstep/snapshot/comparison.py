"""Compares a repeated step with its first run. PURE.

The distance of an array is sum|repeated - first| / sum|first - before|. In the mean, rounding to a
coarse type changes neither sum, so this also works for bfloat16. It would inflate a sum of squares.
``benchmarks/verification.py`` measures the error rates.

A *sample* has a *reading* of a few elements for each value, by path. The reading's kind says what a
difference proves. WEIGHT and ARRAY are the major arrays, and a MINOR array may be all rounding
noise. A RATE is a learning rate. A NUMBER of a part or a HINT, which is a metric, may be a time.
The other kinds are *evidence*, which explains a difference, but never makes one.

A distance's ``beyond_resolution`` is the share that the spacing of the float type cannot explain.
Its ``trimmed`` leaves out the elements that differ most, and exists only for major arrays with many
changed elements. The verdict is EXACT, CLOSE (only rounding), DIFFERS (a fault) or UNVERIFIED (we
cannot tell). The first two *pass*.
"""

from __future__ import annotations

import math
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from keepstep.protocol.verification import DifferenceCause, Explanation, Verification
from keepstep.snapshot.sketch import (
    ReadingKind,
    SampleReading,
    StateSample,
    has_trained,
    readings_equal,
)

CLOSE = 0.01  # the largest distance that counts as rounding
DIFFERS = 0.03  # the smallest that counts as a fault, if it is typical of the arrays
DIFFERS_ALONE = 0.25  # the same for a single array, while the others show only rounding
FEWEST_CHANGED = 24  # elements, for a distance that single roundings cannot move
LARGEST = 1e100  # stands for NaN and infinity
MOST_UPDATES = 16  # in one step; more may amplify rounding to any distance
MAX_NAMED = 4  # values in one sentence
_ARRAY_KINDS = (ReadingKind.WEIGHT, ReadingKind.ARRAY, ReadingKind.MINOR)
_MAYBE_TIMES = (ReadingKind.NUMBER, ReadingKind.HINT)
_DECIDING_KINDS = (*_ARRAY_KINDS, ReadingKind.RATE)
_CAUSE_WORDS = {
    DifferenceCause.OPTIMIZER: "another state of the optimizer",
    DifferenceCause.RATE: "another learning rate",
    DifferenceCause.DATA_LENGTH: "another length of the data",
    DifferenceCause.MODE: "modules in another mode",
    DifferenceCause.GENERATOR: "other random numbers",
    DifferenceCause.BATCH: "another batch",
}
_LOSS = "metric loss"
_SHOWN_BY_LOSS = (DifferenceCause.DATA_LENGTH, DifferenceCause.MODE, DifferenceCause.BATCH)


class ValueDistance(NamedTuple):
    """How far apart two runs of a step have left one value.

    All figures are shares of its change in the first run.
    """

    path: str
    kind: ReadingKind
    is_equal: bool
    raw: float  # the distance of all elements
    beyond_resolution: float  # the part of that which the spacing of its type cannot explain
    resolution: float  # the spacing of its type
    # The distance without the eighth of the elements that differ most. None unless the value is a
    # major array with many changed elements, because rounding could dominate it.
    trimmed: float | None


class StepComparison(NamedTuple):
    """The result of comparing a repeated step with its first run.

    ``detail`` continues a sentence that begins with the step.
    """

    verification: Verification
    detail: str
    explanation: Explanation = Explanation()


def compare_step(
    before: StateSample,
    first: StateSample,
    repeated: StateSample,
    device_updates: int = 1,
    has_tuned_kernels: bool = False,
) -> StepComparison:
    """Compare two results of the step that began with ``before``. Only paths that both have count.

    ``device_updates``: how many updates the step has made on an accelerator.
    ``has_tuned_kernels``: each start chooses its kernels by timing them, so it may get others.
    """
    first = {path: reading for path, reading in first.items() if path in repeated}
    # If the step has changed nothing, equal results prove nothing.
    if not has_trained(before, first):
        return StepComparison(
            Verification.UNVERIFIED, "changed nothing that was sampled both times"
        )
    with np.errstate(all="ignore"):  # the script may have turned warnings into errors
        distances = [
            measure_distance(path, before.get(path), reading, repeated[path])
            for path, reading in first.items()
        ]

    # Numbers and hints may be times. So hints never decide, and numbers only without arrays.
    has_arrays = any(distance.kind in _ARRAY_KINDS for distance in distances)
    kinds = _DECIDING_KINDS if has_arrays else (*_DECIDING_KINDS, ReadingKind.NUMBER)
    deciding = [distance for distance in distances if distance.kind in kinds]
    verification, decisive = judge_distances(deciding)
    evidence, ruled_out = _weigh_evidence(distances)
    # A distance between the limits may be rounding only if the step had the same inputs.
    if verification is Verification.UNVERIFIED and evidence:
        verification = Verification.DIFFERS
    other_paths = _find_other_differences(distances, verification, decisive)
    others = ", ".join(_describe_values(path, first, repeated) for path in other_paths)

    # Without arrays, a pass is too weak to outweigh a metric that differs.
    if verification.has_passed and others and not has_arrays:
        detail = f"changed no array of a part, and these values differ: {others}"
        return StepComparison(Verification.UNVERIFIED, detail)
    # No kernel rounds a learning rate, so its difference is always a fault.
    if verification is Verification.DIFFERS and decisive and decisive.kind is not ReadingKind.RATE:
        excuse = _find_excuse(deciding, device_updates, has_tuned_kernels)
        if excuse:
            detail = f"differs in {decisive.path}, but {excuse}"
            return StepComparison(Verification.UNVERIFIED, detail)

    circumstances = _describe_evidence(evidence, decisive, first, repeated)
    detail = _describe_result(verification, decisive, first, repeated, circumstances)
    if verification.has_passed:
        detail += _describe_scope([distance.path for distance in deciding], before, first)
        if others:
            detail += f". These values differ, as times would: {others}"
        return StepComparison(verification, detail)
    if others:
        detail += f". Also different: {others}"
    return StepComparison(verification, detail, Explanation(next(iter(evidence), None), ruled_out))


def _weigh_evidence(
    distances: list[ValueDistance],
) -> tuple[dict[DifferenceCause, str], tuple[DifferenceCause, ...]]:
    """Return a path that differs for each cause that has one, and the causes that are ruled out."""
    has_equal_loss = any(distance.path == _LOSS and distance.is_equal for distance in distances)
    evidence = {}
    ruled_out = []
    for cause in DifferenceCause:
        readings = [distance for distance in distances if distance.kind.name == cause.name]
        differing = [distance.path for distance in readings if distance.beyond_resolution]
        if differing:
            evidence[cause] = differing[0]
        elif readings or (has_equal_loss and cause in _SHOWN_BY_LOSS):
            ruled_out.append(cause)
    return evidence, tuple(ruled_out)


def _describe_evidence(
    evidence: dict[DifferenceCause, str],
    decisive: ValueDistance | None,
    first: StateSample,
    repeated: StateSample,
) -> str:
    """Return words such as ", with another batch in data/batch/0". Empty without evidence."""
    phrases = []
    for cause, path in evidence.items():
        # The values of a batch or a digest tell a reader nothing.
        is_opaque = cause in (DifferenceCause.GENERATOR, DifferenceCause.BATCH)
        place = path if is_opaque else _describe_values(path, first, repeated)
        is_named_later = decisive is not None and decisive.path == path
        phrases.append(_CAUSE_WORDS[cause] + ("" if is_named_later else f" in {place}"))
    return f", with {', and '.join(phrases)}" if phrases else ""


def _find_excuse(
    distances: list[ValueDistance], device_updates: int, has_tuned_kernels: bool
) -> str | None:
    """Return how rounding may have caused distances that otherwise prove a fault."""
    if device_updates > MOST_UPDATES:
        return f"its {device_updates} updates may amplify rounding"
    trimmed = [distance.trimmed for distance in distances if distance.trimmed]
    if has_tuned_kernels and trimmed and max(trimmed) < DIFFERS_ALONE:
        return "cudnn.benchmark may have chosen kernels that round differently"
    return None


def _find_other_differences(
    distances: list[ValueDistance], verification: Verification, decisive: ValueDistance | None
) -> list[str]:
    """Return the paths of a few numbers and hints that differ too, to name in the verdict."""
    # After a pass, name only what differs by more than rounding. Otherwise even a small difference
    # is worth naming.
    tolerance = CLOSE if verification.has_passed else 0.0
    paths = [
        distance.path
        for distance in distances
        if distance.kind in _MAYBE_TIMES
        and distance.beyond_resolution > tolerance
        and distance is not decisive
    ]
    return paths[:MAX_NAMED]


def measure_distance(
    path: str, before: SampleReading | None, first: SampleReading, repeated: SampleReading
) -> ValueDistance:
    """Measure how far apart two runs of a step have left one value.

    A value that is new in this step, or has another size than before, counts as changed from zero.
    """
    first_values = _to_floats(first)
    repeated_values = _to_floats(repeated)
    if len(first_values) != len(repeated_values):
        return ValueDistance(
            path,
            first.kind,
            is_equal=False,
            raw=math.inf,
            beyond_resolution=math.inf,
            resolution=0.0,
            trimmed=None,
        )
    if before is not None and np.size(before.values) == len(first_values):
        start_values = _to_floats(before)
    else:
        start_values = np.zeros(len(first_values))

    # Only the elements that either run has changed count.
    changed = (first_values != start_values) | (repeated_values != start_values)
    update = abs(first_values - start_values)[changed]
    error = abs(repeated_values - first_values)[changed]
    # This is about the gap between two neighboring floats of the original type, at each element.
    spacing = first.epsilon * np.maximum(abs(first_values), abs(repeated_values))[changed]
    trimmed = None
    if first.kind in (ReadingKind.WEIGHT, ReadingKind.ARRAY) and len(error) >= FEWEST_CHANGED:
        # Drop the largest errors, an eighth and two more, so that a few elements cannot decide.
        outliers = len(error) // 8 + 2
        kept = np.argsort(error)[:-outliers]
        trimmed = _divide_sums(error[kept], update[kept])
    return ValueDistance(
        path,
        first.kind,
        is_equal=readings_equal(first, repeated),
        raw=_divide_sums(error, update),
        beyond_resolution=_divide_sums((error - spacing).clip(0), update),
        resolution=_divide_sums(spacing, update),
        trimmed=trimmed,
    )


def judge_distances(distances: list[ValueDistance]) -> tuple[Verification, ValueDistance | None]:
    """Return the verdict, and the value that has decided it, or None if all are equal.

    A learning rate that differs is always a fault. Next, the large arrays, which are those with a
    ``trimmed`` distance, decide if any of them differs. Otherwise, the small values do.

    The limits are CLOSE (at most rounding), DIFFERS (a fault), and the much higher DIFFERS_ALONE
    (far off, even if the other values show only rounding).
    """
    unequal = [distance for distance in distances if not distance.is_equal]
    if not unequal:
        return Verification.EXACT, None
    for distance in unequal:
        if distance.kind is ReadingKind.RATE and distance.beyond_resolution >= DIFFERS:
            return Verification.DIFFERS, distance

    # If large arrays differ, the kernels may not be deterministic. A difference in a small value
    # then proves no fault, but one that is far off still prevents a pass.
    large = [distance for distance in unequal if distance.trimmed is not None]
    if large:
        verification, decisive = _judge_large_arrays(large)
        if verification.has_passed:
            for distance in unequal:
                if (
                    distance.kind is not ReadingKind.MINOR
                    and distance.beyond_resolution >= DIFFERS_ALONE
                ):
                    return Verification.UNVERIFIED, distance
        return verification, decisive

    for distance in unequal:
        if distance.beyond_resolution >= DIFFERS:
            return Verification.DIFFERS, distance
    # A coarse type could hide a fault, so its resolution counts against a pass.
    worst = max(unequal, key=lambda distance: distance.beyond_resolution + distance.resolution)
    if worst.beyond_resolution + worst.resolution <= CLOSE:
        return Verification.CLOSE, worst
    return Verification.UNVERIFIED, worst


def _judge_large_arrays(unequal: list[ValueDistance]) -> tuple[Verification, ValueDistance]:
    """Return the verdict on arrays that have a trimmed distance, and the one that decided it.

    It is a fault if the median array is off by DIFFERS, or a single one by DIFFERS_ALONE. It is
    only rounding if the median array is within CLOSE, and no array stands out. Anything between
    stays unverified.
    """
    # With a coarse type such as bfloat16, most elements are equal, so a trimmed distance may well
    # be 0. Leave those out, or they would pull the median down.
    trimmed = {array: array.trimmed for array in unequal if array.trimmed}
    if trimmed:
        is_fault_typical = median(trimmed.values()) >= DIFFERS
        is_one_far_off = max(trimmed.values()) >= DIFFERS_ALONE
        if is_fault_typical or is_one_far_off:
            first_faulty = next(array for array in trimmed if trimmed[array] >= DIFFERS)
            return Verification.DIFFERS, first_faulty

    by_distance = sorted(unequal, key=lambda array: array.raw)
    typical = by_distance[(len(by_distance) - 1) // 2]  # the lower median
    # If cuDNN chooses other kernels after a restart, single arrays of a ResNet are 2 % apart.
    are_all_near = all(
        max(trimmed.get(array, 0.0), array.beyond_resolution) < DIFFERS for array in unequal
    )
    if typical.raw <= CLOSE and are_all_near:
        return Verification.CLOSE, typical
    return Verification.UNVERIFIED, by_distance[-1]


def _to_floats(reading: SampleReading) -> Any:
    """Return the reading's values as a vector of finite 64-bit floats."""
    values = np.atleast_1d(np.asarray(reading.values, np.float64))
    return np.nan_to_num(values, nan=LARGEST).clip(-LARGEST, LARGEST)


def _divide_sums(numerators: Any, denominators: Any) -> float:
    """Return the ratio of the sums of two arrays. 0 / 0 is 0, and anything else / 0 is infinity."""
    if not numerators.any():
        return 0.0
    return float(numerators.sum()) / float(denominators.sum()) if denominators.any() else math.inf


def _describe_result(
    result: Verification,
    decisive: ValueDistance | None,
    first: StateSample,
    repeated: StateSample,
    circumstances: str,
) -> str:
    """Return the verdict in words that continue a sentence about the step."""
    if decisive is None:
        return "had the same result as before the restart, bit for bit"
    share = decisive.raw
    if result is Verification.CLOSE:
        return (
            "had the same result as before the restart, within the tolerance for rounding "
            f"({share * 100:.2g} % of its update)"
        )
    value = _describe_values(decisive.path, first, repeated)
    if np.size(first[decisive.path].values) > 1 and 0 < share < math.inf:
        value += f", by {share * 100:.1f} % of its update"
    if result is Verification.UNVERIFIED:
        return f"differs in {value}{circumstances}. That may be rounding or a small fault"
    return (
        f"had another result than before the restart{circumstances}. "
        f"The first part that differs is {value}"
    )


def _describe_scope(paths: list[str], before: StateSample, first: StateSample) -> str:
    """Return words for a pass that say what it covers.

    They name the parts that the step has changed, and a few weights that it has left alone.
    """
    changed = [
        path
        for path in paths
        if path not in before or not readings_equal(before[path], first[path])
    ]
    idle_weights = [
        path for path in paths if path not in changed and first[path].kind is ReadingKind.WEIGHT
    ]
    changed_parts = dict.fromkeys(path.partition("/")[0] for path in changed)
    text = ", in samples of " + ", ".join(changed_parts)
    if idle_weights:
        text += f". It did not change the samples of {', '.join(idle_weights[:MAX_NAMED])}"
    return text


def _describe_values(path: str, first: StateSample, repeated: StateSample) -> str:
    """Return the path, with its value in both runs if it is a single number."""
    old = np.ravel(first[path].values)
    new = np.ravel(repeated[path].values)
    return f"{path} ({old[0]:.6g}, now {new[0]:.6g})" if len(old) == len(new) == 1 else path
