"""Divides what a job lost to failures among its incidents. PURE."""

from __future__ import annotations

import math
from collections.abc import Sequence

from orchestrator.jobs.model.entities import Attempt
from workers.contract.messages import Incident


def share_failures(
    incidents: Sequence[Incident], attempts: Sequence[Attempt], lost_s: float
) -> list[float]:
    """Return each incident's share, from 0 to 1, by how long its outage has held nodes.

    ``incidents`` and ``attempts``: all of the job, oldest first. ``lost_s``: its seconds lost to
    failures. An outage lasts until the next new step or the next failure. The job's last one may
    have neither, and then gets the rest of ``lost_s``.
    """
    next_failures = [incident.at for incident in incidents[1:]]
    outages_s: list[float] = []
    for incident, next_at in zip(incidents, [*next_failures, math.inf], strict=False):
        end = min(incident.recovered_at or math.inf, next_at)
        if end == math.inf:
            outages_s.append(max(0.0, lost_s - sum(outages_s)))
        else:
            outages_s.append(sum(_overlap_s(attempt, incident.at, end) for attempt in attempts))
    whole_s = sum(outages_s)
    return [seconds / whole_s if whole_s else 1 / len(incidents) for seconds in outages_s]


def _overlap_s(attempt: Attempt, start: float, end: float) -> float:
    return max(0.0, min(end, attempt.ended_at or end) - max(start, attempt.created_at))
