"""Chooses what the timeline of a job shows: the range, the metric, and everything that happened
within that range.

PURE.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

from markupsafe import escape

from api.pages import formats
from api.pages.charts.axes import AxisScale
from api.pages.charts.timeline import IncidentMarker, JobTimeline, TimelinePoint
from api.pages.views.incidents import choose_shape, link_incident, name_incident
from keepstep import schemas
from orchestrator.jobs.model.entities import Attempt, Job, TrackedCheckpoint
from orchestrator.jobs.model.states import JobState
from workers.contract.messages import Incident

RECENT = {
    "24h": ("24 h", 86400),
    "6h": ("6 h", 21600),
    "1h": ("1 h", 3600),
    "10min": ("10 min", 600),
}
MENU_BYTES = 40_000  # the most HTML that the menu of metrics may have
OPTION_BYTES = 26  # the markup around each name in it
MARGIN = 0.05  # of the range, before the last incident


class TimeRange(NamedTuple):
    """A part of a job's run that the reader can zoom in on."""

    label: str
    axis: AxisScale


@dataclass(frozen=True)
class TimelineCurve:
    """The metric that a job's timeline shows.

    ``names``: of all the job's metrics. ``problem``: why they could not be read.
    """

    name: str | None = None
    names: Sequence[str] = ()
    points: Sequence[TimelinePoint] = ()
    problem: str = ""

    @property
    def menu(self) -> list[str]:
        """The metric names that the menu offers: as many as fit into ``MENU_BYTES``.

        The longest are left out, but never the chosen one.
        """
        names = sorted(self.names, key=lambda name: (name != self.name, len(name)))
        # Each option has its name twice: as its value and as its text.
        running_bytes = accumulate(2 * len(escape(name).encode()) + OPTION_BYTES for name in names)
        return sorted(
            name for name, size in zip(names, running_bytes, strict=True) if size <= MENU_BYTES
        )


def choose_main_metric(names: Collection[str]) -> str | None:
    """Return the name that looks most like the training loss."""
    return min(
        names,
        key=lambda name: (
            name != "loss",
            "loss" not in name.lower(),
            "train" not in name.lower(),
            name,
        ),
        default=None,
    )


def list_time_ranges(
    job: Job, attempts: Sequence[Attempt], incidents: Sequence[Incident], now: float
) -> dict[str, TimeRange]:
    """Return the time ranges that the timeline offers, by their keys in the URL."""
    start = attempts[0].created_at
    suspended_at = job.suspended_at if job.state is JobState.SUSPENDED else None
    end = max(start + 0.001, job.ended_at or suspended_at or now)  # the axis must not be empty
    ranges = {"all": TimeRange("Whole run", AxisScale(start, end))}
    for key, (label, seconds) in RECENT.items():
        if seconds < end - start:
            ranges[key] = TimeRange(label, AxisScale(end - seconds, end))
    # Also offer the time since just before the last failure, unless that failure has ended the job.
    if incidents:
        last = incidents[-1]
        has_ended_job = job.state.final and not last.recovered_at
        if last.at < end and not has_ended_job:
            axis = AxisScale(last.at - MARGIN * (end - last.at), end)
            ranges["incident"] = TimeRange("Since the last incident", axis)
    return ranges


def build_timeline(
    axis: AxisScale,
    attempts: Sequence[Attempt],
    incidents: Sequence[schemas.Incident],
    checkpoints: Sequence[TrackedCheckpoint],
    curve: TimelineCurve,
    now: float,
) -> JobTimeline:
    """Collect what happened within ``axis``. A span that has not ended reaches the right edge.

    An attempt is one placement of the job on nodes. An incident is one failure and its recovery.
    """
    spans = {
        attempt.number: (attempt.created_at, attempt.ended_at or axis.high) for attempt in attempts
    }
    # The job waits from the end of each attempt to the creation of the next.
    attempt_ends = [end for _, end in spans.values()]
    next_starts = [*(attempt.created_at for attempt in attempts[1:]), axis.high]
    gaps = zip(attempt_ends, next_starts, strict=True)
    startups = [
        (each.created_at, each.started_at or each.ended_at or axis.high) for each in attempts
    ]
    marks = [_build_marker(attempts[0].job_id, each, now) for each in incidents]
    recoveries = [
        (mark.at, formats.unix(each["recovered_at"]) if each["recovered_at"] else axis.high)
        for mark, each in zip(marks, incidents, strict=True)
    ]
    saves = [each for each in checkpoints if each.committed_at >= axis.low]
    return JobTimeline(
        axis,
        attempts={number: (start, end) for number, (start, end) in spans.items() if end > axis.low},
        waits=[gap for gap in gaps if _is_visible(axis, *gap)],
        starts=[span for span in startups if _is_visible(axis, *span)],
        recoveries=[span for span in recoveries if _is_visible(axis, *span)],
        saves=[each.committed_at for each in saves if each.problem is None],
        damaged=[each.committed_at for each in saves if each.problem is not None],
        marks=[mark for mark in marks if mark.at >= axis.low],
        points=curve.points,
    )


def _is_visible(axis: AxisScale, start: float, end: float) -> bool:
    """Return whether a span is wide enough to see: more than 0.2 % of the axis."""
    return axis.share(end) - axis.share(start) > 0.002


def _build_marker(job_id: str, incident: schemas.Incident, now: float) -> IncidentMarker:
    at = formats.unix(incident["at"])
    seconds = incident["recovery_seconds"]
    text = f"{formats.when(at, now)}: {name_incident(incident)}."
    if seconds is not None:
        text += f" Back after {formats.duration(seconds)}."
    # Of overlapping markers, only the one with the highest weight is drawn. That is the longest
    # outage, and one from which the job has not recovered counts as endless.
    weight = float("inf") if incident["recovered_at"] is None else seconds or 0.0
    return IncidentMarker(at, choose_shape(incident), link_incident(job_id, incident), text, weight)
