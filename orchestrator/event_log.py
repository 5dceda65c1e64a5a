"""Copies events of jobs and nodes to the server's log."""

import logging
from collections.abc import Iterable

from orchestrator.jobs.model.entities import JobEvent
from orchestrator.nodes.model.records import NodeEventRecord

_log = logging.getLogger(__name__)


def log_events(*events: JobEvent) -> None:
    """Log events. Call this after they are saved."""
    for event in events:
        log_fields = {
            "job": event.job_id,
            "attempt": event.attempt,
            "generation": event.generation,
            "rank": event.rank,
            "reason": event.reason,
        }
        _log.info("%s", event.message, extra=log_fields)


def log_node_events(events: Iterable[NodeEventRecord]) -> None:
    """Log events. Call this after they are saved."""
    for event in events:
        _log.info(
            "%s: %s",
            event.node or "cluster",
            event.message,
            extra={"node": event.node, "reason": event.reason, "actor": event.actor},
        )
