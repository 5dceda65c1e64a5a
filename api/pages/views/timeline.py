"""Chooses what the timeline of a job shows: the range, the metric, and everything that happened
within that range.

PURE.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import accumulate

from markupsafe import escape

from api.pages import formats
from api.pages.charts.axes import AxisScale
from api.pages.charts.timeline import IncidentMarker, JobTimeline, TimelinePoint
from api.pages.views.incidents import IncidentView
from orchestrator.core.model.entities import Attempt, Job, TrackedCheckpoint
from orchestrator.core.model.states import JobState
from workers.contract.messages import Incident

RECENT = {
    "24h": ("24 h", 86400),
    "6h": ("6 h", 21600),
    "1h": ("1 h", 3600),
    "10min": ("10 min", 600),
}
# Of HTML: the menu of metrics, and the markup around each name.
MENU_BYTES = 40_000
OPTION_BYTES = 26
MARGIN = 0.05  # of the range, before the last incident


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
        """Return the names that fit on a page.

        The longest are left out, but never the chosen one.
        """
        names = sorted(self.names, key=lambda name: (name != self.name, len(name)))
        sizes = accumulate(2 * len(escape(name).encode()) + OPTION_BYTES for name in names)
        return sorted(name for name, size in zip(names, sizes, strict=True) if size <= MENU_BYTES)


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
) -> dict[str, tuple[str, AxisScale]]:
    """Return the label and the time axis of each range that differs from the whole run."""
    start = attempts[0].created_at
    end = max(
        start + 0.001,
        job.ended_at or (job.suspended_at if job.state is JobState.SUSPENDED else None) or now,
    )
    found = {"all": ("Whole run", AxisScale(start, end))}
    found |= {
        key: (label, AxisScale(end - seconds, end))
        for key, (label, seconds) in RECENT.items()
        if seconds < end - start
    }
    if (
        incidents
        and (at := incidents[-1].at) < end
        and (incidents[-1].recovered_at or not job.state.final)
    ):
        found["incident"] = ("Since the last incident", AxisScale(at - MARGIN * (end - at), end))
    return found


def build_timeline(
    axis: AxisScale,
    attempts: Sequence[Attempt],
    incidents: Sequence[Incident],
    checkpoints: Sequence[TrackedCheckpoint],
    curve: TimelineCurve,
    now: float,
) -> JobTimeline:
    spans = {
        attempt.number: (attempt.created_at, attempt.ended_at or axis.high) for attempt in attempts
    }
    gaps = zip(
        [end for _, end in spans.values()],
        [*(attempt.created_at for attempt in attempts[1:]), axis.high],
        strict=True,
    )
    starts = [(each.created_at, each.started_at or each.ended_at or axis.high) for each in attempts]
    recoveries = [(each.at, each.recovered_at or axis.high) for each in incidents]
    saves = [each for each in checkpoints if each.committed_at >= axis.low]
    return JobTimeline(
        axis,
        attempts={number: span for number, span in spans.items() if span[1] > axis.low},
        waits=[gap for gap in gaps if _is_visible(axis, *gap)],
        starts=[span for span in starts if _is_visible(axis, *span)],
        recoveries=[span for span in recoveries if _is_visible(axis, *span)],
        saves=[each.committed_at for each in saves if each.problem is None],
        damaged=[each.committed_at for each in saves if each.problem is not None],
        marks=[_build_marker(each, now) for each in incidents if each.at >= axis.low],
        points=curve.points,
    )


def _is_visible(axis: AxisScale, start: float, end: float) -> bool:
    return axis.share(end) - axis.share(start) > 0.002


def _build_marker(incident: Incident, now: float) -> IncidentMarker:
    view = IncidentView(incident)
    seconds = incident.recovery_seconds
    text = f"{formats.when(incident.at, now)}: {view.title}." + (
        "" if seconds is None else f" Back after {formats.duration(seconds)}."
    )
    return IncidentMarker(
        incident.at,
        view.shape,
        view.href,
        text,
        float("inf") if incident.recovered_at is None else seconds or 0.0,
    )
