"""Metrics for Prometheus."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from api.http.errors import error_responses
from api.rest.dependencies import InjectedUseCases
from orchestrator.core.insights.metrics import DurationHistogram, JobMetrics
from orchestrator.core.ledger.totals import LedgerTotals
from orchestrator.core.nodes.advice import NodeStatus
from orchestrator.core.nodes.records import KEEPSTEP, ClusterAlarms, NodeRecord
from orchestrator.errors import Unavailable
from orchestrator.loop.reconciler import ReconcilerStats
from orchestrator.services.node_service import NodeView
from workers.contract.health import Usage
from workers.contract.timesheet import Bucket

router = APIRouter(tags=["health"])
TEXT: dict[int | str, dict[str, Any]] = {
    200: {"description": "Metrics in Prometheus text format", "content": {"text/plain": {}}}
}


@router.get(
    "/metrics",
    summary="Get Prometheus metrics",
    response_class=Response,
    responses={**TEXT, **error_responses()},
)
def metrics(use_cases: InjectedUseCases) -> Response:
    """Job and node metrics come from the database, so they survive restarts and are the same on
    every server.

    They are missing while the
    database does not respond.
    """
    families: list[Metric] = []
    with suppress(Unavailable):  # metrics of this process do not need the database
        families += _reconciler_metrics(use_cases.health.pass_age_s())
        families += _job_metrics(use_cases.queries.figures(), use_cases.clock.now())
        families += _usage_metrics(use_cases.costs.overall(), use_cases.costs.currency)
        nodes = use_cases.nodes.stored()
        families += _node_metrics(nodes, use_cases.nodes.head(), use_cases.nodes.alarms())
        families += _gpu_metrics(use_cases.nodes.usage(nodes))
    families += _server_metrics(use_cases.health.work(), use_cases.health.database_failures())
    registry = CollectorRegistry()
    registry.register(_StaticCollector(families))
    return Response(generate_latest(registry), media_type=CONTENT_TYPE_LATEST)


class _StaticCollector(Collector):
    """A fixed list of metrics, for one response."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = list(metrics)

    def collect(self) -> Iterator[Metric]:
        return iter(self._metrics)


def _job_metrics(figures: JobMetrics, now: float) -> Iterator[Metric]:
    jobs = GaugeMetricFamily("keepstep_jobs", "Jobs by state.", labels=["state"])
    for state, count in figures.jobs.items():
        jobs.add_metric([state], count)
    yield jobs
    yield GaugeMetricFamily(
        "keepstep_jobs_unreachable",
        "Jobs whose processes KeepStep cannot reach.",
        value=figures.unreachable,
    )
    yield _build_histogram(
        "keepstep_queue_wait_seconds",
        "Time from submit to the first placement.",
        {(): figures.queue_wait},
        labels=[],
    )
    yield _build_histogram(
        "keepstep_start_seconds",
        "Time from submit to the first step.",
        {(): figures.start},
        labels=[],
    )
    recovery: dict[tuple[str, ...], DurationHistogram] = {
        (cause,): histogram for cause, histogram in figures.recovery.items()
    }
    yield _build_histogram(
        "keepstep_recovery_seconds",
        "Time from a failure to the next new step, or to the relaunch of scripts that report no "
        "steps. Without drills.",
        recovery,
        labels=["cause"],
    )
    lost = CounterMetricFamily(
        "keepstep_lost_steps", "Steps repeated after failures.", labels=["cause"]
    )
    for cause, steps in figures.lost_steps.items():
        lost.add_metric([cause], steps)
    yield lost
    failures = CounterMetricFamily(
        "keepstep_failures", "Failures of jobs, without drills.", labels=["cause", "class"]
    )
    for labels, count in figures.failures.items():
        failures.add_metric(list(labels), count)
    yield failures
    yield GaugeMetricFamily(
        "keepstep_checkpoints", "Checkpoints in storage.", value=figures.checkpoints
    )
    longest_wait_s = 0.0 if figures.waiting_since is None else max(0.0, now - figures.waiting_since)
    yield GaugeMetricFamily(
        "keepstep_longest_wait_seconds",
        "How long the oldest waiting job has waited. 0 if none waits.",
        value=longest_wait_s,
    )
    age_help = (
        "Time since the newest intact checkpoint of each job that trains and reports steps, "
        "at most the age of its attempt."
    )
    ages = GaugeMetricFamily("keepstep_checkpoint_age_seconds", age_help, labels=["job_id"])
    for job_id, at in figures.checkpointed_at.items():
        ages.add_metric([job_id], max(0.0, now - at))
    yield ages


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
        family = GaugeMetricFamily(
            name, f"{description}, including deleted jobs.", labels=["bucket"]
        )
        for bucket in Bucket:
            family.add_metric([bucket], seconds_per_unit * amounts.get(bucket, 0.0))
        yield family
    cost = GaugeMetricFamily(
        "keepstep_cost", "Cost of all held time that has a price.", labels=["bucket", "currency"]
    )
    if currency is not None:
        for bucket in Bucket:
            cost.add_metric([bucket, currency], totals.costs.get(bucket, 0.0))
    yield cost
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
    labels = ["node", "gpu", "job_id"]
    busy = GaugeMetricFamily(
        "keepstep_gpu_utilization_ratio",
        "Share of the time in which a GPU computes, 0 to 1.",
        labels=labels,
    )
    memory = GaugeMetricFamily(
        "keepstep_gpu_memory_ratio",
        "Share of a GPU's memory that is in use, 0 to 1.",
        labels=labels,
    )
    for node, sample in usage.items():
        for gpu in sample.gpus:
            for family, percent in ((busy, gpu.busy_percent), (memory, gpu.memory_percent)):
                if percent is not None:
                    family.add_metric([node, str(gpu.index), gpu.job_id or ""], percent / 100)
    yield from (busy, memory)


def _reconciler_metrics(pass_age_s: float | None) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "keepstep_reconciler_pass_age_seconds",
        "Time since the reconciler last finished a pass. +Inf before the first.",
        value=math.inf if pass_age_s is None else pass_age_s,
    )


def _server_metrics(stats: ReconcilerStats, database_failures: int) -> Iterator[Metric]:
    """Yield the metrics of this process."""
    failures_help = "Transactions of this server that failed because the database did not respond."
    yield CounterMetricFamily("keepstep_database_failures", failures_help, value=database_failures)
    passes_help = "Reconciler passes that this server has finished, and their duration."
    yield CounterMetricFamily("keepstep_reconciler_passes", passes_help, value=stats.passes)
    yield CounterMetricFamily("keepstep_reconciler_pass_seconds", passes_help, value=stats.seconds)
    yield CounterMetricFamily(
        "keepstep_reconciler_refused",
        "Passes that failed because the database did not respond.",
        value=stats.refused,
    )
    yield CounterMetricFamily(
        "keepstep_reconciler_errors", "Unexpected errors in the reconciler.", value=stats.errors
    )


def _build_histogram(
    name: str,
    help_text: str,
    histograms: dict[tuple[str, ...], DurationHistogram],
    labels: list[str],
) -> Metric:
    """Convert histograms for Prometheus. Each key has the values for the names in ``labels``."""
    family = HistogramMetricFamily(name, help_text, labels=labels)
    for label_values, histogram in histograms.items():
        buckets = [
            (str(bound), count)
            for bound, count in zip(histogram.bounds, histogram.within, strict=True)
        ]
        buckets.append(("+Inf", histogram.count))
        family.add_metric(list(label_values), buckets, histogram.total)
    return family
