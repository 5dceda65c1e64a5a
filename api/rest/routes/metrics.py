"""Metrics for Prometheus."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from api.http.errors import error_responses
from api.rest.dependencies import InjectedUseCases
from api.rest.openapi import TEXT_CONTENT
from orchestrator.costs.rules.totals import LedgerTotals
from orchestrator.errors import Unavailable
from orchestrator.jobs.loop.reconciler import ReconcilerStats
from orchestrator.jobs.rules.insights.metrics import JobMetrics
from orchestrator.nodes.model.records import KEEPSTEP, ClusterAlarms, NodeRecord
from orchestrator.nodes.rules.advice import NodeStatus
from orchestrator.nodes.service.nodes import NodeView
from workers.contract.health import Usage
from workers.contract.timesheet import Bucket

router = APIRouter(tags=["health"])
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
