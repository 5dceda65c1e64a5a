"""Saves the usage that the nodes' monitors report, and finds the GPUs that jobs leave idle."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from orchestrator.jobs.model.entities import ClusterView, IdleGpus
from orchestrator.nodes.model.records import NodeRecord
from orchestrator.nodes.rules.gpu_use import (
    SAMPLE_S,
    HeldGpu,
    assign_jobs,
    find_idle_gpus,
    track_unused_gpus,
)
from orchestrator.nodes.store.nodes import SqlNodes
from workers.contract.health import HealthReport, Usage
from workers.health.machine_reports import merge_usage

LOOK_INTERVAL_S = 5.0
STALE_S = 90.0  # an older report or look says nothing about the GPUs now


class UsageMeter:
    """Saves the usage that monitors report, and finds the GPUs that jobs leave idle.

    Remembers unused GPUs only in memory, so a new server measures them again.
    """

    def __init__(self, store: SqlNodes) -> None:
        self._store = store
        self._unused_since: dict[HeldGpu, float] = {}
        self._idle: dict[str, IdleGpus] = {}
        self._looked_at = 0.0

    def update(
        self,
        cluster: ClusterView,
        records: Mapping[str, NodeRecord],
        reports: Mapping[str, HealthReport],
        fence: int,
        now: float,
    ) -> dict[str, IdleGpus]:
        """Return the idle GPUs by job id, and save a usage sample if one is due.

        ``records`` and ``reports`` are by node name. Raises LeaseLost, Unavailable.
        """
        # After a long gap, we cannot say that a GPU has stayed unused, so start over.
        if abs(now - self._looked_at) > STALE_S:
            self._unused_since = {}
            self._idle = {}
        if not reports or abs(now - self._looked_at) < LOOK_INTERVAL_S:
            return self._idle
        # Save one sample in each interval of SAMPLE_S.
        is_sample_due = now // SAMPLE_S != self._looked_at // SAMPLE_S
        self._looked_at = now
        reporting = [
            (record, reports[name])
            for name, record in records.items()
            if record.reachable and name in reports
        ]
        # A machine with several workers reports one part for each of them.
        parts_by_machine = {
            record.name: report.parts or ((record.seen.id, report),) for record, report in reporting
        }
        usage_by_node_id = {
            node_id: _current_usage(report, now)
            for parts in parts_by_machine.values()
            for node_id, report in parts
        }
        # Label each GPU with the job whose ranks run on it, and note since when it has been unused.
        usage = assign_jobs(usage_by_node_id, cluster)
        self._unused_since = track_unused_gpus(self._unused_since, usage, cluster, now)
        self._idle = find_idle_gpus(self._unused_since, now)
        if usage and is_sample_due:
            samples = {
                name: merge_usage([usage[node_id] for node_id, _ in parts])
                for name, parts in parts_by_machine.items()
            }
            self._store.save_usage(samples, fence, now)
        return self._idle


def _current_usage(report: HealthReport, now: float) -> Usage:
    """Return the usage in a report, without its GPUs if the report is stale."""
    return report.usage if abs(now - report.at) <= STALE_S else replace(report.usage, gpus=())
