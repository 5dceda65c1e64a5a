"""Finds where a disturbed trial departs from two undisturbed ones, and the likely cause.

PURE. Noise is whatever differs without a restart. If the weights and the loss have none, then noise
is harmless, like a clock, and everything else must be equal in every bit. Otherwise a step must
differ by the measure of ``keepstep.snapshot.verification``, and stand out from the noise.

The disturbed trial was killed and suspended, and has resumed each time. An entry is one named part
of a rank's state, such as a tensor or a metric. After each step, it has a fingerprint: a digest
that shows whether two values differ, and a sketch, a short vector that shows by how much. A series
is the fingerprints of one entry over the steps. A DISCRETE entry, such as a counter, has no sketch.
An ``INDIRECT`` entry, such as random state, matters only if training reads it.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import zip_longest

import numpy as np

from keepstep.run.reporting.fingerprints import (
    MAX_FINGERPRINTS,
    FingerprintKey,
    FingerprintKind,
    FingerprintLimitError,
    StateFingerprints,
    ValueFingerprint,
)
from keepstep.snapshot.verification import sketch
from keepstep.snapshot.verification.comparison import DIFFERS, DIFFERS_ALONE, measure_distance

TrialStates = dict[tuple[int, int], StateFingerprints]  # by (step, rank)

# "flos" is the Trainer's estimate of its operations. With ZeRO 3, that counts whichever parameters
# happen to be gathered.
_CLOCK_WORDS = (
    "times?|runtime|timestamp|elapsed|duration|latency|throughput|speed"
    "|seconds?|secs?|ms|dt|[fit]ps|mfu|flos"
)
CLOCK = re.compile(rf"(?<![a-z])({_CLOCK_WORDS})(?![a-z])|_s$|^metrics/.*/s$", re.IGNORECASE)
# These matter only if training reads them, and then something else differs too.
INDIRECT = re.compile(
    r"random/|data_position/(marks|own)/"  # random state
    r"|trainer/metrics/|trainer/callbacks/.*/current_score$"  # Lightning's copies of logged values
    # KeepStep's notes on how this process began.
    r"|attached/(location|settings|prefetching|interval)|trainer/(location|folders)/"
)
NEARBY = 5  # steps before and after a step that show what is usual there
# Allowed multiples of the noise, within SOON steps of a restart and later: noise grows.
SOON = 10
SOON_FACTOR = 5.0
LATER_FACTOR = 50.0
JUMP = 4.0  # a value that is off by this many usual steps did not just follow another one
MAX_SERIES = 200_000  # paths, added up over the ranks


@dataclass(frozen=True)
class StateDifference:
    """One entry of a rank's state that differs between trials.

    ``expected`` and ``found`` are single values as text, or None.
    """

    step: int
    rank: int
    part: str
    path: str
    kind: FingerprintKind
    expected: str | None
    found: str | None


@dataclass(frozen=True)
class ComparedRuns:
    """The states of two undisturbed trials and a disturbed one.

    ``resumed``: the steps from which ``disturbed`` continued, in ascending order.
    """

    undisturbed: TrialStates
    repeated: TrialStates
    disturbed: TrialStates
    resumed: Sequence[int]


@dataclass(frozen=True)
class DifferenceReport:
    """Where a disturbed trial differs from the undisturbed ones.

    ``first``: the differences at the first step that has any, the likely cause first. ``noise``:
    the first one that affects training without a restart. ``ignored``: paths that differ without an
    effect.
    """

    first: Sequence[StateDifference]
    noise: StateDifference | None
    ignored: Sequence[str]


class _CauseLikelihood(IntEnum):
    """How likely a kind of difference is the cause of the others. Higher is likelier."""

    INDIRECT = -1
    FOLLOWER = 0  # it has moved about as far as usual
    LOSS = 1
    RANDOM_STATE = 2
    COUNTER = 3  # or a position
    JUMPED = 4


class _FingerprintSeries:
    """One entry of one rank's state, such as a tensor, over the steps that all runs have.

    ``expected``, ``repeated`` and ``found`` have its fingerprint by step, in the two undisturbed
    runs and in the disturbed one. ``differs_at``: the steps at which ``found`` is not ``expected``.
    ``noisy_from``: the first step at which it differs without a restart; None if it never does.
    """

    def __init__(
        self, runs: ComparedRuns, rank: int, entry: FingerprintKey, steps: Sequence[int]
    ) -> None:
        self.rank = rank
        self.entry = entry
        self.steps = steps
        self._resumed = runs.resumed
        self.expected = {step: runs.undisturbed[step, rank].get(entry) for step in steps}
        self.repeated = {step: runs.repeated[step, rank].get(entry) for step in steps}
        self.found = {step: runs.disturbed[step, rank].get(entry) for step in steps}
        self.differs_at = [
            step for step in steps if not _has_same_digest(self.expected[step], self.found[step])
        ]
        first_restart = runs.resumed[0] if runs.resumed else math.inf
        noisy_steps = {
            step for step in steps if not _has_same_digest(self.expected[step], self.repeated[step])
        }
        # Up to its first restart, the disturbed run is just another undisturbed one.
        noisy_steps.update(step for step in self.differs_at if step <= first_restart)
        self.noisy_from = min(noisy_steps, default=None)
        self.is_loss = entry.kind is FingerprintKind.METRIC and "loss" in entry.path.lower()
        self.looks_like_clock = not self.is_loss and bool(CLOCK.search(entry.path))

    @property
    def trains(self) -> bool:
        """Whether the entry shows the training itself: the loss, or an array like the weights."""
        return self.is_loss or (
            self.entry.kind is FingerprintKind.ARRAY and not self.looks_like_clock
        )

    @property
    def is_clock(self) -> bool:
        """Whether it measures time: its name says so, and it is noisy, a metric or a number."""
        return self.looks_like_clock and (
            self.noisy_from is not None
            or self.entry.kind in (FingerprintKind.METRIC, FingerprintKind.NUMBER)
        )

    def at(self, step: int) -> StateDifference:
        """Return the entry's expected and found value at ``step``, as a difference to report."""
        expected = self.expected[step]
        found = self.found[step]
        part, _, _ = self.entry.path.partition("/")
        return StateDifference(
            step=step,
            rank=self.rank,
            part=part,
            path=self.entry.path,
            kind=self.entry.kind,
            expected=expected.value if expected else None,
            found=found.value if found else None,
        )

    def deviation(self, step: int) -> float:
        """Return the distance from the disturbed run to the closer undisturbed one."""
        return min(_distance(self.found[step], run[step]) for run in (self.expected, self.repeated))

    def usual_move(self, step: int) -> float:
        """Return the farthest that a nearby step moves the value in an undisturbed run."""
        nearby_steps = [
            other_step
            for other_step in range(step - NEARBY, step + NEARBY + 1)
            if other_step in self.expected and other_step - 1 in self.expected
        ]
        return max(
            (
                _distance(run[other_step - 1], run[other_step])
                for run in (self.expected, self.repeated)
                for other_step in nearby_steps
            ),
            default=0.0,
        )

    def jumps(self, step: int) -> float:
        """Return the deviation at ``step``, in multiples of the value's usual move per step.

        A value that only follows another one's error deviates by about one such move.
        """
        deviation = self.deviation(step)
        usual = self.usual_move(step)
        if usual:
            return deviation / usual
        return math.inf if deviation else 0.0

    def leaves_noise_at(self) -> int | None:
        """Return the step from which this entry really differs in a noisy training, or None.

        A noisy entry must stand out from its own noise, and a discrete one never can. An entry
        without noise differs if it is discrete, or if its difference is large at some step.
        """
        is_discrete = self.entry.kind is FingerprintKind.DISCRETE
        if self.noisy_from is not None:  # the entry is noisy itself
            if is_discrete:
                return None
            return next(filter(self._stands_out, self.differs_at), None)
        for step in self.differs_at:
            # Two noisy runs may agree on a coarse value, such as an accuracy, by chance. So the
            # difference must be large at some step. Then it counts from its beginning.
            if is_discrete or (self.jumps(step) > 1 and self._measure_step(step) >= DIFFERS):
                return self.differs_at[0]
        return None

    def _stands_out(self, step: int) -> bool:
        """Return whether a noisy entry deviates far more at ``step`` than its noise explains."""
        earlier_restarts = bisect_left(self._resumed, step)
        if not earlier_restarts:
            return False
        restart = self._resumed[earlier_restarts - 1]
        # These are the smallest relative distances that count as a fault. The lower one applies
        # only to the first step after the restart.
        threshold = DIFFERS if step == restart + 1 else DIFFERS_ALONE
        if self._measure_step(step) < threshold:
            return False
        # Measure the noise around this step in the second undisturbed run, and just before the
        # restart in the disturbed one.
        around_step = range(step - NEARBY, step + NEARBY + 1)
        before_restart = range(restart - NEARBY, restart + 1)
        noise = [self._move_difference(self.repeated, other) for other in around_step]
        noise += [self._move_difference(self.found, other) for other in before_restart]
        # Noise grows with the steps, so a later step may deviate further.
        allowed_factor = SOON_FACTOR if step <= restart + SOON else LATER_FACTOR
        return self._move_difference(self.found, step) > allowed_factor * max(noise)

    def _measure_step(self, step: int) -> float:
        """Return the relative distance between the disturbed and the undisturbed run at ``step``.

        For an array, compare the step's update, because noisy runs are already apart when it
        begins. For a number, compare the value.
        """
        is_array = self.entry.kind is FingerprintKind.ARRAY

        def read_change(run: Mapping[int, ValueFingerprint | None]) -> sketch.SampleReading:
            baseline = run.get(step - 1) if is_array else None
            change = np.array(_subtract_sketches(run[step], baseline))
            return sketch.SampleReading(sketch.ReadingKind.ARRAY, change)

        expected = read_change(self.expected)
        found = read_change(self.found)
        # ``beyond_resolution`` leaves out the part of the distance that rounding explains.
        return measure_distance(self.entry.path, None, expected, found).beyond_resolution

    def _move_difference(self, run: Mapping[int, ValueFingerprint | None], step: int) -> float:
        """Return how much the move of a step differs from that in the undisturbed run."""
        if step not in run or step - 1 not in run:
            return 0.0
        move = _subtract_sketches(run[step], run[step - 1])
        expected_move = _subtract_sketches(self.expected[step], self.expected[step - 1])
        pairs = zip_longest(move, expected_move, fillvalue=0.0)
        return math.hypot(*(left - right for left, right in pairs))


def find_differences(runs: ComparedRuns) -> DifferenceReport:
    """Find the first real difference of the disturbed run, among the steps that all runs have.

    Raises FingerprintLimitError.
    """
    all_series = list(_build_all_series(runs))
    # The training is noisy if its weights or its loss differ even without a restart. If the state
    # has no arrays, every entry but the clocks stands for the training.
    if any(series.entry.kind is FingerprintKind.ARRAY for series in all_series):
        training = [series for series in all_series if series.trains]
    else:
        training = [series for series in all_series if not series.is_clock]
    noisy = {series: series.noisy_from for series in training if series.noisy_from is not None}
    ignored = set()
    start_steps = {}  # by series: the step from which it really differs
    for series in all_series:
        is_series_noisy = series.noisy_from is not None
        if not series.differs_at and not is_series_noisy:
            continue
        # Clocks are harmless, and so is an entry whose noise has not reached the training.
        if series.is_clock or (is_series_noisy and not noisy):
            ignored.add(series)
        elif series.differs_at:
            # In a noisy training, a difference must stand out. Otherwise every bit counts.
            start_step = series.leaves_noise_at() if noisy else series.differs_at[0]
            if start_step is not None:
                start_steps[series] = start_step
    first_differences = _list_first_differences(start_steps)
    if not first_differences:  # at most indirect entries differ, so they had no effect
        ignored.update(start_steps)
    first_noise = None
    if noisy:
        earliest = min(noisy, key=lambda series: noisy[series])
        first_noise = earliest.at(noisy[earliest])
    ignored_paths = sorted({series.entry.path for series in ignored})
    return DifferenceReport(first_differences, first_noise, ignored_paths)


def _list_first_differences(start_steps: Mapping[_FingerprintSeries, int]) -> list[StateDifference]:
    """Return the differences at the first step that shows an effect, the likely cause first.

    ``start_steps``: from when each series differs. ``INDIRECT`` entries alone show no effect.
    """
    direct_steps = [
        start for series, start in start_steps.items() if not INDIRECT.match(series.entry.path)
    ]
    if not direct_steps:
        return []
    step = min(direct_steps)
    suspects = [
        series
        for series, start in start_steps.items()
        if start <= step and step in series.differs_at
    ]
    suspects.sort(key=lambda series: _rank_as_cause(series, step), reverse=True)
    return [series.at(step) for series in suspects]


def _build_all_series(runs: ComparedRuns) -> Iterable[_FingerprintSeries]:
    """Yield a series for each entry of each rank. Raises FingerprintLimitError if too many."""
    common = runs.undisturbed.keys() & runs.repeated.keys() & runs.disturbed.keys()
    steps_by_rank: dict[int, list[int]] = {}
    for step, rank in sorted(common):
        steps_by_rank.setdefault(rank, []).append(step)
    series_count = 0
    value_count = 0
    for rank, steps in sorted(steps_by_rank.items()):
        entries = dict.fromkeys(
            entry
            for run in (runs.undisturbed, runs.disturbed)
            for step in steps
            for entry in run[step, rank]
        )
        series_count += len(entries)
        value_count += len(entries) * len(steps)  # a path that only one step has takes space in all
        if series_count > MAX_SERIES or value_count > MAX_FINGERPRINTS:
            raise FingerprintLimitError
        yield from (_FingerprintSeries(runs, rank, entry, steps) for entry in entries)


def _rank_as_cause(series: _FingerprintSeries, step: int) -> tuple[_CauseLikelihood, float]:
    """Return a sort key that is higher for a difference that more likely causes the others.

    The key is a class of likelihood, then a number that orders the entries within that class.
    A step computes its loss before it updates anything. So if the loss differs, an entry that
    deviates by about its usual move is only a consequence: a ``FOLLOWER``.
    """
    # This is the deviation in multiples of how far a step usually moves the value.
    jumps = series.jumps(step)
    if INDIRECT.match(series.entry.path):
        if series.entry.path.startswith("random/"):
            return _CauseLikelihood.RANDOM_STATE, 0.0
        return _CauseLikelihood.INDIRECT, 0.0
    if series.entry.kind is FingerprintKind.METRIC:
        if series.is_loss:
            return _CauseLikelihood.LOSS, jumps
        # ``jumps`` is never negative, so other metrics rank below all other followers.
        return _CauseLikelihood.FOLLOWER, -1.0
    if series.entry.kind is FingerprintKind.DISCRETE:
        is_single_number = series.at(step).expected is not None  # rather than an array of counts
        return _CauseLikelihood.COUNTER, 1.0 if is_single_number else 0.0
    if jumps > JUMP:
        return _CauseLikelihood.JUMPED, jumps
    return _CauseLikelihood.FOLLOWER, jumps


def _has_same_digest(one: ValueFingerprint | None, other: ValueFingerprint | None) -> bool:
    """Return whether two values are equal in every bit, or are both missing."""
    if one is None or other is None:
        return one is other
    return one.digest == other.digest


def _distance(one: ValueFingerprint | None, other: ValueFingerprint | None) -> float:
    """Estimate the Euclidean distance. A missing value counts as zero."""
    return math.hypot(*_subtract_sketches(one, other))


def _subtract_sketches(one: ValueFingerprint | None, other: ValueFingerprint | None) -> list[float]:
    """Subtract the sketches of two values, element by element. What is missing counts as zero."""
    return [
        left - right
        for left, right in zip_longest(
            one.sketch if one else (), other.sketch if other else (), fillvalue=0.0
        )
    ]
