"""Finds where a disturbed trial leaves two undisturbed ones, and which difference is the cause of
the others.

PURE. Noise is whatever differs without a restart. If the weights and the loss have none, then noise
is harmless, like a clock, and everything else must be equal in every bit. Otherwise a step must
differ by the measure of ``keepstep.verification``, and stand out from the noise.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, zip_longest

import numpy as np

from keepstep.rank.reporting.fingerprints import (
    MAX_FINGERPRINTS,
    FingerprintKey,
    FingerprintKind,
    FingerprintLimitError,
    StateFingerprints,
    ValueFingerprint,
)
from keepstep.verification import sketch
from keepstep.verification.comparison import DIFFERS, DIFFERS_ALONE, measure_distance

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


class _FingerprintSeries:
    """One entry of one rank, over the steps that all runs have."""

    def __init__(
        self, runs: ComparedRuns, rank: int, entry: FingerprintKey, steps: Sequence[int]
    ) -> None:
        self.rank = rank
        self.entry = entry
        self.steps = steps
        self._resumed = runs.resumed
        self.expected, self.repeated, self.found = (
            {step: states[step, rank].get(entry) for step in steps}
            for states in (runs.undisturbed, runs.repeated, runs.disturbed)
        )
        self.differs_at = [
            step for step in steps if not _has_same_digest(self.expected[step], self.found[step])
        ]
        calm = runs.resumed[0] if runs.resumed else math.inf
        noisy = {
            step for step in steps if not _has_same_digest(self.expected[step], self.repeated[step])
        }
        self.noisy_from = min(
            noisy | {step for step in self.differs_at if step <= calm}, default=None
        )
        self.is_loss = entry.kind is FingerprintKind.METRIC and "loss" in entry.path.lower()
        self.looks_like_clock = not self.is_loss and bool(CLOCK.search(entry.path))

    @property
    def trains(self) -> bool:
        return self.is_loss or (
            self.entry.kind is FingerprintKind.ARRAY and not self.looks_like_clock
        )

    @property
    def is_clock(self) -> bool:
        return self.looks_like_clock and (
            self.noisy_from is not None
            or self.entry.kind in (FingerprintKind.METRIC, FingerprintKind.NUMBER)
        )

    def at(self, step: int) -> StateDifference:
        expected, found = (each and each.value for each in (self.expected[step], self.found[step]))
        return StateDifference(
            step, self.rank, self.entry.path.partition("/")[0], *self.entry, expected, found
        )

    def deviation(self, step: int) -> float:
        """Return the distance from the disturbed run to the closer undisturbed one."""
        return min(_distance(self.found[step], run[step]) for run in (self.expected, self.repeated))

    def usual_move(self, step: int) -> float:
        """Return the farthest that a nearby step moves the value in an undisturbed run."""
        nearby = [
            each
            for each in range(step - NEARBY, step + NEARBY + 1)
            if each in self.expected and each - 1 in self.expected
        ]
        return max(
            (
                _distance(run[each - 1], run[each])
                for run in (self.expected, self.repeated)
                for each in nearby
            ),
            default=0.0,
        )

    def jumps(self, step: int) -> float:
        """Return the deviation in usual steps.

        A value that only follows another one deviates by about one.
        """
        deviation = self.deviation(step)
        usual = self.usual_move(step)
        return deviation / usual if usual else math.inf if deviation else 0.0

    def leaves_noise_at(self) -> int | None:
        """Return the first step at which the deviation stands out from the noise."""
        if self.noisy_from is not None:
            return (
                None
                if self.entry.kind is FingerprintKind.DISCRETE
                else next(filter(self._stands_out, self.differs_at), None)
            )
        for step in self.differs_at:
            # Two noisy runs may agree on a coarse value, such as an accuracy, by chance.
            if self.entry.kind is FingerprintKind.DISCRETE or (
                self.jumps(step) > 1 and self._measure_step(step) >= DIFFERS
            ):
                return self.differs_at[0]
        return None

    def _stands_out(self, step: int) -> bool:
        restarts = bisect_left(self._resumed, step)
        if not restarts:
            return False
        restart = self._resumed[restarts - 1]
        if self._measure_step(step) < (DIFFERS if step == restart + 1 else DIFFERS_ALONE):
            return False
        noise = [
            self._veer(self.repeated, each) for each in range(step - NEARBY, step + NEARBY + 1)
        ]
        noise += [self._veer(self.found, each) for each in range(restart - NEARBY, restart + 1)]
        return self._veer(self.found, step) > (
            SOON_FACTOR if step <= restart + SOON else LATER_FACTOR
        ) * max(noise)

    def _measure_step(self, step: int) -> float:
        """Return the distance of the disturbed step, as a share of an array's update or of a
        number.

        Noisy runs begin it apart.
        """
        is_array = self.entry.kind is FingerprintKind.ARRAY
        changes = (
            _minus(run[step], run.get(step - 1) if is_array else None)
            for run in (self.expected, self.found)
        )
        expected, found = (
            sketch.SampleReading(sketch.ReadingKind.ARRAY, change)
            for change in map(np.array, changes)
        )
        return measure_distance(self.entry.path, None, expected, found).total

    def _veer(self, run: Mapping[int, ValueFingerprint | None], step: int) -> float:
        """Return how much the move of a step differs from that in the undisturbed run."""
        if step not in run or step - 1 not in run:
            return 0.0
        moves = (_minus(each[step], each[step - 1]) for each in (run, self.expected))
        return math.hypot(*(left - right for left, right in zip_longest(*moves, fillvalue=0.0)))


def find_differences(runs: ComparedRuns) -> DifferenceReport:
    """Compare the steps that all runs have. Raises FingerprintLimitError."""
    series = list(_all_series(runs))
    has_weights = any(each.entry.kind is FingerprintKind.ARRAY for each in series)
    training = [each for each in series if (each.trains if has_weights else not each.is_clock)]
    noise = [(each.noisy_from, each) for each in training if each.noisy_from is not None]
    series = [each for each in series if each.differs_at or each.noisy_from is not None]
    ignored = {
        each for each in series if each.is_clock or (not noise and each.noisy_from is not None)
    }
    judged = [each for each in series if each not in ignored and each.differs_at]
    starts = {
        each: step
        for each in judged
        if (step := each.leaves_noise_at() if noise else each.differs_at[0]) is not None
    }
    direct = [step for each, step in starts.items() if not INDIRECT.match(each.entry.path)]
    first: list[StateDifference] = []
    if direct:
        step = min(direct)
        suspects = [
            each for each, start in starts.items() if start <= step and step in each.differs_at
        ]
        first = [
            each.at(step)
            for each in sorted(suspects, key=lambda each: _suspicion(each, step), reverse=True)
        ]
    else:
        ignored.update(starts)
    noisy = min(noise, key=lambda pair: pair[0], default=None)
    return DifferenceReport(
        first, noisy and noisy[1].at(noisy[0]), sorted({each.entry.path for each in ignored})
    )


def _all_series(runs: ComparedRuns) -> Iterable[_FingerprintSeries]:
    common = runs.undisturbed.keys() & runs.repeated.keys() & runs.disturbed.keys()
    series = values = 0
    for rank, places in groupby(
        sorted((rank, step) for step, rank in common), key=lambda place: place[0]
    ):
        steps = [step for _, step in places]
        entries = dict.fromkeys(
            entry
            for run in (runs.undisturbed, runs.disturbed)
            for step in steps
            for entry in run[step, rank]
        )
        series += len(entries)
        values += len(entries) * len(steps)  # a path that only one step has takes space in all
        if series > MAX_SERIES or values > MAX_FINGERPRINTS:
            raise FingerprintLimitError
        yield from (_FingerprintSeries(runs, rank, entry, steps) for entry in entries)


def _suspicion(series: _FingerprintSeries, step: int) -> tuple[int, float]:
    """Rank a difference as a cause.

    Causes come in this order: what jumped, positions and counters, random state, the loss, the
    rest. A step computes its loss before it updates anything. So if the loss differs, parts that
    moved as far as usual are only victims.
    """
    jumps = series.jumps(step)
    if INDIRECT.match(series.entry.path):
        return (2 if series.entry.path.startswith("random/") else -1), 0.0
    if series.entry.kind is FingerprintKind.METRIC:
        return (1, jumps) if series.is_loss else (0, -1.0)
    if series.entry.kind is FingerprintKind.DISCRETE:
        # A single number, rather than an array of counts.
        return 3, float(series.at(step).expected is not None)
    return (4 if jumps > JUMP else 0), jumps


def _has_same_digest(one: ValueFingerprint | None, other: ValueFingerprint | None) -> bool:
    return (one and one.digest) == (other and other.digest)


def _distance(one: ValueFingerprint | None, other: ValueFingerprint | None) -> float:
    """Estimate the Euclidean distance. A missing value counts as zero."""
    return math.hypot(*_minus(one, other))


def _minus(one: ValueFingerprint | None, other: ValueFingerprint | None) -> list[float]:
    return [
        left - right
        for left, right in zip_longest(
            one.sketch if one else (), other.sketch if other else (), fillvalue=0.0
        )
    ]
