"""How the server and its cluster are doing: health checks, the status, and Prometheus metrics."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any

from fastapi import APIRouter, Query, Response
from fastapi.responses import JSONResponse
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector
from pydantic import BaseModel, Field

from api.http.errors import RETRY_AFTER_S, error_responses
from api.rest.dependencies import InjectedUseCases, ServerStatus
from api.rest.openapi import TEXT_CONTENT
from api.rest.serializers import copy_fields
from keepstep import schemas
from orchestrator.costs.rules.totals import LedgerTotals
from orchestrator.errors import Unavailable
from orchestrator.jobs.loop.reconciler import ReconcilerStats
from orchestrator.jobs.model.entities import JobMetrics
from orchestrator.nodes.model.records import KEEPSTEP, ClusterAlarms, NodeRecord
from orchestrator.nodes.rules.advice import NodeStatus
from orchestrator.nodes.service.nodes import NodeView
from orchestrator.status.rules import StatusItem
from workers.contract.health import Usage
from workers.contract.messages import Bucket

router = APIRouter(tags=["health"])

MAX_PASS_AGE_S = 30.0
NOT_CONNECTED = "the server is not connected to its cluster; server.log says why"


class Health(BaseModel):
    status: str


class Ready(BaseModel):
    """Whether KeepStep manages jobs."""

    ready: bool
    detail: str
    reconciler_pass_age_s: float | None = Field(
        description="Seconds since the control loop last finished a pass. null before the first."
    )
    cluster_problem: str | None = Field(
        description=(
            "Says that the server is not connected to its Ray cluster. null if it is connected. "
            "The server still accepts requests and new jobs, so this alone does not cause a 503."
        )
    )


@router.get("/healthz", summary="Check whether the server responds")
async def get_health() -> Health:
    """Does not check the database or the cluster. Needs no token."""
    return Health(status="ok")


@router.get(
    "/readyz",
    summary="Check whether jobs are managed",
    responses={503: {"model": Ready, "description": "Not ready"}},
)
def get_readiness(status: ServerStatus) -> JSONResponse:
    """Returns 200 if the database accepts writes and the control loop finished a pass within the
    last 30 s. Otherwise returns 503. Needs no token.
    """
    problem = _find_problem(status)
    # Anyone may call this route, and Ray's errors name addresses and paths.
    cluster_problem = NOT_CONNECTED if status.cluster_problem() else None
    body = Ready(
        ready=problem is None,
        detail=problem or cluster_problem or "the database responds and the reconciler works",
        reconciler_pass_age_s=status.pass_age_s(),
        cluster_problem=cluster_problem,
    )
    if problem is None:
        return JSONResponse(body.model_dump())
    return JSONResponse(body.model_dump(), 503, headers={"Retry-After": str(RETRY_AFTER_S)})


def _find_problem(status: ServerStatus) -> str | None:
    try:
        if not status.database_writable():
            return (
                "the database cannot be written; "
                "check whether it is read-only, locked, or out of disk space"
            )
    except Unavailable:
        return "the database does not respond"
    pass_age_s = status.pass_age_s()
    if pass_age_s is None:
        return "the reconciler has not finished its first pass"
    if pass_age_s > MAX_PASS_AGE_S:
        return f"the reconciler has not finished a pass for {pass_age_s:.0f} s"
    return None


status_router = APIRouter(tags=["status"])
HoursParam = Annotated[
    float, Query(gt=0, le=2160, description="How far to look back, above 0 and up to 2160 hours.")
]


@status_router.get("/status", summary="See whether you must act")
def get_status(use_cases: InjectedUseCases, hours: HoursParam = 24) -> schemas.Status:
    """What needs a person, what KeepStep has handled, and who holds the GPUs."""
    status = use_cases.status.read(hours)
    return copy_fields(
        schemas.Status,
        status,
        needs_action=[_serialize_item(item) for item in status.needs_action],
        handled=[_serialize_item(item) for item in status.handled],
        jobs={state.value: count for state, count in status.jobs.items()},
        holders=[copy_fields(schemas.GpuHolder, holder) for holder in status.holders],
    )


def _serialize_item(item: StatusItem) -> schemas.StatusItem:
    return copy_fields(schemas.StatusItem, item, nodes=[*item.nodes], job_ids=[*item.job_ids])


TEXT: dict[int | str, dict[str, Any]] = {
    200: {
        "description": "Metrics in Prometheus text format",
        "content": {"text/plain": TEXT_CONTENT},
    }
}


@router.get(
    "/metrics",
    summary="Get Prometheus metrics",
    response_class=Response,
    responses={**TEXT, **error_responses()},
)
def get_prometheus_metrics(use_cases: InjectedUseCases) -> Response:
    """Counters and histograms start at zero when the server starts. The gauges of jobs and nodes
    are missing while the database does not respond.
    """
    health = use_cases.health
    families = [*_server_metrics(health.work(), health.pass_age_s(), health.database_failures())]
    with suppress(Unavailable):
        families += _job_metrics(use_cases.queries.figures(), use_cases.clock.now())
        families += _usage_metrics(use_cases.costs.overall(), use_cases.costs.currency)
        nodes = use_cases.nodes.stored()
        families += _node_metrics(nodes, use_cases.nodes.head(), use_cases.nodes.alarms())
        families += _gpu_metrics(use_cases.nodes.usage(nodes))
    return Response(generate_latest(_StaticCollector(families)), media_type=CONTENT_TYPE_LATEST)


@dataclass
class _StaticCollector(Collector):
    metrics: list[Metric]

    def collect(self) -> list[Metric]:
        return self.metrics


def _build_gauge(
    name: str, description: str, labels: Sequence[str], values: Mapping[Any, float]
) -> Metric:
    """Return a gauge. Each key of ``values`` is the value of its one label, or a tuple of them."""
    gauge = GaugeMetricFamily(name, description, labels=labels)
    for key, value in values.items():
        gauge.add_metric(key if isinstance(key, tuple) else [key], value)
    return gauge


def _job_metrics(figures: JobMetrics, now: float) -> Iterator[Metric]:
    yield _build_gauge("keepstep_jobs", "Jobs by state.", ["state"], figures.jobs)
    yield GaugeMetricFamily(
        "keepstep_jobs_unreachable",
        "Jobs whose processes KeepStep cannot reach.",
        value=figures.unreachable,
    )
    yield GaugeMetricFamily(
        "keepstep_checkpoints", "Checkpoints in storage.", value=figures.checkpoints
    )
    longest_wait_s = 0.0 if figures.waiting_since is None else max(0.0, now - figures.waiting_since)
    yield GaugeMetricFamily(
        "keepstep_longest_wait_seconds",
        "How long the oldest waiting job has waited. 0 if none waits.",
        value=longest_wait_s,
    )
    yield _build_gauge(
        "keepstep_checkpoint_age_seconds",
        "Time since the newest intact checkpoint of each job that trains and reports steps, "
        "at most the age of its attempt.",
        ["job_id"],
        {job_id: max(0.0, now - at) for job_id, at in figures.checkpointed_at.items()},
    )


def _usage_metrics(totals: LedgerTotals, currency: str | None) -> Iterator[Metric]:
    """Yield the time and the cost that all jobs have held, by the ledger's buckets.

    These are gauges, because the newest seconds can move to another bucket. Prometheus would read
    that as the reset of a counter.
    """
    for name, description, amounts, seconds_per_unit in (
        ("keepstep_held_seconds", "Time in which jobs held nodes", totals.seconds, 1),
        ("keepstep_held_gpu_seconds", "GPU time that jobs held", totals.gpu_hours, 3600),
        ("keepstep_held_cpu_seconds", "Core time that jobs held", totals.cpu_hours, 3600),
    ):
        seconds = {bucket: seconds_per_unit * amounts.get(bucket, 0.0) for bucket in Bucket}
        yield _build_gauge(name, f"{description}, including deleted jobs.", ["bucket"], seconds)
    yield _build_gauge(
        "keepstep_cost",
        "Cost of all held time that has a price.",
        ["bucket", "currency"],
        {(bucket, currency): totals.costs.get(bucket, 0.0) for bucket in Bucket if currency},
    )
    yield GaugeMetricFamily(
        "keepstep_missing_prices",
        "Prices that keepstep_cost lacks.",
        value=len(totals.missing_prices),
    )


def _node_metrics(
    views: Sequence[NodeView], head: NodeRecord | None, alarms: ClusterAlarms
) -> Iterator[Metric]:
    nodes = GaugeMetricFamily(
        "keepstep_nodes",
        "Nodes by status. A machine with several workers counts once.",
        labels=["status"],
    )
    for status in NodeStatus:
        nodes.add_metric([status], sum(view.advice.status is status for view in views))
    conditions = GaugeMetricFamily(
        "keepstep_node_conditions", "Conditions that hold now.", labels=["node", "type", "severity"]
    )
    records = [view.record for view in views]
    # ``views`` lacks a head that only runs the server, but that head's conditions count too.
    if head and head.seen.is_server:
        records.append(head)
    condition_counts = Counter(
        (record.name, condition.type, condition.severity)
        for record in records
        for condition in record.conditions
    )
    for labels, count in condition_counts.items():
        conditions.add_metric(labels, count)
    cordons = GaugeMetricFamily(
        "keepstep_node_cordoned",
        "1 for each cordon, by keepstep, a person or the cloud.",
        labels=["node", "by"],
    )
    for view in views:
        for by, cordon in (
            (KEEPSTEP, view.record.automatic),
            ("person", view.record.manual),
            ("cloud", view.record.notice),
        ):
            if cordon is not None:
                cordons.add_metric([view.record.name, by], 1)
    yield from (nodes, conditions, cordons)
    tripped = alarms.breaker_since is not None
    yield GaugeMetricFamily(
        "keepstep_breaker_tripped",
        "1 while the circuit breaker stops automatic cordons.",
        value=tripped,
    )


def _gpu_metrics(usage: Mapping[str, Usage]) -> Iterator[Metric]:
    gpus = {
        (node, str(gpu.index), gpu.job_id or ""): gpu
        for node, sample in usage.items()
        for gpu in sample.gpus
    }
    for name, description, field, divisor in (
        ("utilization_ratio", "Share of the time in which a GPU computes.", "busy_percent", 100),
        ("memory_ratio", "Share of a GPU's memory that is in use.", "memory_percent", 100),
        ("temperature_celsius", "Temperature of a GPU's hottest sensor.", "temperature_c", 1),
    ):
        readings = {key: getattr(gpu, field) for key, gpu in gpus.items()}
        values = {key: value / divisor for key, value in readings.items() if value is not None}
        yield _build_gauge(f"keepstep_gpu_{name}", description, ["node", "gpu", "job_id"], values)


def _server_metrics(
    stats: ReconcilerStats, pass_age_s: float | None, database_failures: int
) -> Iterator[Metric]:
    """Yield the metrics of this process, which need no database."""
    yield from stats.jobs.registry.collect()
    yield GaugeMetricFamily(
        "keepstep_reconciler_pass_age_seconds",
        "Time since the reconciler last finished a pass. +Inf before the first.",
        value=math.inf if pass_age_s is None else pass_age_s,
    )
    for name, description, value in (
        ("database_failures", "Transactions that the database did not answer.", database_failures),
        ("reconciler_passes", "Finished passes of the reconciler.", stats.passes),
        ("reconciler_pass_seconds", "Duration of those passes.", stats.seconds),
        ("reconciler_refused", "Passes that the database interrupted.", stats.refused),
        ("reconciler_errors", "Unexpected errors in the reconciler.", stats.errors),
    ):
        yield CounterMetricFamily(f"keepstep_{name}", description, value=value)
