"""Answers about where time and money went."""

from __future__ import annotations

from typing import TypedDict

from keepstep.schemas.formats import Time
from keepstep.schemas.jobs import Outcome


class Verdict(TypedDict):
    """A finding, and what to do about it."""

    kind: str
    """Stable name of the finding."""
    message: str
    """The finding in plain words."""
    next_step: str
    """What to try next. Empty if there is nothing that you can do."""


class Totals(TypedDict):
    """Where time and money went."""

    held_seconds: float
    """How long nodes were held, regardless of their number."""
    buckets: dict[str, float]
    """Seconds that add up to `held_seconds`: preparing, startup, first_step, productive, data_wait,
    communication, checkpoint, between_steps, repeated_steps, recovery, moving, ending,
    unmeasured, spare, idle_gpus. The last two have a cost, but no seconds.
    """
    gpu_hours: float
    """Reserved GPUs times hours, including spare nodes."""
    cpu_hours: float
    """Reserved cores times hours, including spare nodes."""
    cost: float | None
    """Of everything that has a price. null if nothing has."""
    currency: str | None
    """null if the server has no prices."""
    missing_prices: list[str]
    """Prices that the server lacks. Unless this is empty, all costs are too low."""
    cost_of_failures: float | None
    """Cost of the buckets `recovery` and `repeated_steps`. Includes nodes that warm up to replace a
    faulty one.
    """
    cost_per_1000_steps: float | None
    """null without a cost or without steps."""
    steps: int
    """New steps. Repeated steps count once."""
    basis: str
    """What all shares refer to: `cost` if no price is missing, else `GPU hours` or `CPU hours`."""
    goodput: float | None
    """The share of `productive`, 0 to 1. null without steps."""
    failure_share: float
    """The share of `recovery` and `repeated_steps`."""
    overhead_share: float
    """The share of all other buckets, except `unmeasured`."""
    share_by_bucket: dict[str, float]
    """Adds up to 1, unless no nodes were held."""
    cost_by_bucket: dict[str, float] | None
    """Adds up to `cost`."""
    gpu_hours_by_bucket: dict[str, float]
    """Adds up to `gpu_hours`."""
    cpu_hours_by_bucket: dict[str, float]
    """Adds up to `cpu_hours`."""
    largest_waste: Verdict | None
    """The largest share that was not productive. null if each is below 5 %."""


class AttemptTotals(Totals):
    """One attempt's part of a ledger."""

    attempt: int
    """Its number, from 1."""
    created_at: Time
    """When it got its nodes."""
    outcome: Outcome | None
    """null unless it has reported its end or was lost."""


class Ledger(Totals):
    """Where the time and money of one job went."""

    queued_seconds: float
    """Time spent waiting for nodes. It costs nothing."""
    suspended_seconds: float
    """Time spent suspended. It costs nothing."""
    verdict: Verdict
    """What limits the speed of the job's steps."""
    attempts: list[AttemptTotals]
    """Oldest first. They add up to the job."""


class UsageGroup(Totals):
    """The usage of one job, day or label value."""

    key: str | None
    """The job's id, the project, the user, the date in UTC, or the label's value. null for jobs
    without the label or a known user.
    """
    name: str | None
    """The job's name. null unless grouped by job."""


class Idle(TypedDict):
    """GPUs of reachable nodes that no job held. All figures cover only `recorded_seconds`."""

    gpu_hours: float
    """Idle GPUs times hours."""
    cordoned_gpu_hours: float
    """The part of `gpu_hours` on nodes that were cordoned or draining."""
    capacity_gpu_hours: float
    """All GPUs times hours, idle or not."""
    share: float | None
    """`gpu_hours` divided by `capacity_gpu_hours`, 0 to 1. null without GPUs or without a
    record.
    """
    cost: float | None
    """Of the idle GPUs that have a price. null if none has."""
    missing_prices: list[str]
    """Prices that the server lacks. Unless this is empty, `cost` is too low."""
    recorded_seconds: float
    """How long a server watched the nodes."""


class IdleDay(Idle):
    """The idle GPUs of one day."""

    day: str
    """The date in UTC."""


class IdleReport(Idle):
    """The idle GPUs of the whole period."""

    unknown_seconds: float
    """The rest of the period up to now, in which no server watched the nodes. Includes up to 30 s
    that are not saved yet.
    """
    days: list[IdleDay]
    """Oldest first. Days without a record are left out."""


class UsageReport(TypedDict):
    """One page of groups, and the sum of all pages."""

    items: list[UsageGroup]
    """Days in order. Other groups with the most expensive first."""
    next_cursor: str | None
    """Pass this as `cursor` to get the next page. null on the last page."""
    total: Totals
    """The sum of all groups, including those on other pages."""
    idle: IdleReport | None
    """The cluster's idle GPUs, which are not part of `total`. null unless you may view all
    projects.
    """


class StoredBytes(TypedDict):
    """What one job or several hold in storage."""

    checkpoint_bytes: int
    """KeepStep's checkpoints."""
    other_bytes: int
    """Outputs, the script's own files, logs and metrics."""


class JobStorage(StoredBytes):
    """What one job holds."""

    id: str
    """The job's id."""
    name: str
    """The job's name."""
    project: str
    """The job's project."""
    user: str
    """Who submitted the job."""
    state: str
    """The job's state."""
    ended_at: Time | None
    """null while the job is active."""
    measured_at: Time | None
    """null, with sizes of 0, until the first measurement. That comes within a minute of the job's
    start, then after checkpoints, at least every 10 minutes, and after its end.
    """
    has_pin: bool
    """A pinned checkpoint prevents the job's deletion."""
    is_needed: bool
    """Another job needs its data, which prevents that too."""


class ProjectStorage(StoredBytes):
    """What the chosen jobs of one project hold."""

    project: str
    """Its name."""
    jobs: int
    """Their number."""


class StorageReport(TypedDict):
    """One page of jobs, and the sums of all pages."""

    items: list[JobStorage]
    """The largest first."""
    next_cursor: str | None
    """Pass this as `cursor` to get the next page. null on the last page."""
    projects: list[ProjectStorage]
    """The largest first."""
