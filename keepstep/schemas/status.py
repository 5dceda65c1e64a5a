"""The answer to "must I act?"."""

from __future__ import annotations

from typing_extensions import TypedDict

from keepstep.schemas.formats import Time
from keepstep.schemas.jobs import JobState


class StatusItem(TypedDict):
    """One outage or problem. Many alike ones are folded into one item."""

    message: str
    """What happened, and what to do. Text in double quotes comes from a job."""
    at: Time
    link: str
    """The path of the page with the details."""
    nodes: list[str]
    job_ids: list[str]


class GpuHolder(TypedDict):
    """The GPUs that one user holds in one project."""

    project: str
    user: str
    gpus: int
    jobs: list[str]
    """Their names, the largest first."""


class Status(TypedDict):
    """The cluster at a glance. It has only the jobs that you may view."""

    needs_action: list[StatusItem]
    """What needs a person now, the most urgent first. A failed job stays until you run it again, or
    until it ended before `since`.
    """
    handled: list[StatusItem]
    """What KeepStep has handled or is handling, the newest first."""
    since: Time
    jobs: dict[JobState, int]
    """How many jobs are in each state. Ended jobs count from `since`."""
    gpus: int
    free_gpus: int
    unavailable_gpus: int
    """Idle GPUs on nodes that take no jobs."""
    holders: list[GpuHolder]
    """Who holds the other GPUs, the most first."""
