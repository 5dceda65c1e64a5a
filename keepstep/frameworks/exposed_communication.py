"""Finds the exposed communication in a profile: the time in which a collective runs and nothing
computes.

PURE.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

STEP_MARK = "keepstep_step"  # the name of the event that covers a step
# How the planes and lines of an XProf trace begin.
HOST = "/host:CPU"
GPU = "/device:GPU"
STREAM = "Stream"
# Kernels of GPUs, operations of TensorFlow, and instructions of XLA, which JAX may name after its
# own functions.
_COLLECTIVE = re.compile(
    r"\b[nr]ccl|^(?!.*fusion)(collective|(ragged.)?all.?(reduce|gather|to.all)|reduce.scatter|p(sum|max|min|permute|broadcast))",
    re.I,
)
TraceSpan = tuple[float, float]


class TraceEvent(NamedTuple):
    """An operation or a step.

    ``device``: the whole CPU counts as one. ``lane``: a thread or stream. Times are nanoseconds.
    """

    device: str
    lane: int
    name: str
    start: float
    end: float


def exposed_share(events: Iterable[TraceEvent]) -> float | None:
    """Return the fraction of the marked steps' time in which a device only communicates.

    It is the mean over the devices that run collectives. Return None if the steps show none.
    """
    steps: list[TraceSpan] = []
    operations_by_device: dict[str, list[TraceEvent]] = defaultdict(list)
    for event in events:
        if event.name == STEP_MARK:
            steps.append((event.start, event.end))
        else:
            operations_by_device[event.device].append(event)
    exposed_times_ns = []
    for operations in operations_by_device.values():
        collectives = _clip_to_steps(
            steps, [each for each in operations if _COLLECTIVE.search(each.name)]
        )
        computing = _clip_to_steps(
            steps,
            [each for each in _keep_innermost(operations) if not _COLLECTIVE.search(each.name)],
        )
        # The time that the collectives cover beyond computing is the time that nothing hides.
        if collectives:
            exposed_times_ns.append(
                _covered_time(collectives + computing) - _covered_time(computing)
            )
    return fmean(exposed_times_ns) / _covered_time(steps) if exposed_times_ns else None


def _keep_innermost(operations: Sequence[TraceEvent]) -> list[TraceEvent]:
    """Leave out the operations that contain others, such as loops and calls.

    They last as long as the collectives inside them, and would count as computing.
    """
    # In this order, an operation that contains others comes right before the first of them.
    ordered = sorted(operations, key=lambda event: (event.lane, event.start, -event.end))
    innermost = []
    for operation, following in pairwise(ordered):
        contains_following = operation.lane == following.lane and following.end <= operation.end
        if not contains_following:
            innermost.append(operation)
    # The loop has left out the last operation, which contains none.
    return innermost + ordered[-1:]


def _clip_to_steps(steps: Sequence[TraceSpan], operations: Sequence[TraceEvent]) -> list[TraceSpan]:
    """Return the parts of the operations' time spans that lie inside a step."""
    overlaps = (
        (max(start, event.start), min(end, event.end))
        for start, end in steps
        for event in operations
    )
    return [(start, end) for start, end in overlaps if start < end]


def _covered_time(spans: Sequence[TraceSpan]) -> float:
    """Return the time that at least one span covers."""
    total = 0.0
    covered_until = float("-inf")
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, covered_until))
        covered_until = max(covered_until, end)
    return total
