"""Says what failures have cost a job. PURE."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby

from keepstep.common.formatting.units import format_duration, format_names
from keepstep.protocol.protection import ProtectionLevel
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from workers.contract.messages import FollowUp, Incident
from workers.policy.model.causes import FailureCause

NODE_CAUSES = (FailureCause.HARDWARE, FailureCause.SICK_NODE, FailureCause.NODE_LOST)


@dataclass(frozen=True)
class JobOutage:
    """The incidents of a job with no training between them, oldest first."""

    job: Job
    incidents: tuple[Incident, ...]

    @property
    def at(self) -> float:
        return self.incidents[0].at

    @property
    def cause(self) -> Incident:
        """The incident that explains the others: a node's fault, or else the first one."""
        return max(self.incidents, key=lambda incident: incident.cause in NODE_CAUSES)

    @property
    def node(self) -> str | None:
        """The name of the node whose fault it is."""
        return self.cause.blamed_node_name if self.cause.cause in NODE_CAUSES else None

    @property
    def is_over(self) -> bool:
        return self.incidents[-1].recovered_at is not None


def list_outages(job: Job, incidents: Sequence[Incident]) -> list[JobOutage]:
    """Group a job's incidents, oldest first. One recovery closes all those of an outage."""
    groups = groupby(incidents, key=lambda incident: incident.recovered_at)
    return [JobOutage(job, tuple(group)) for _, group in groups]


def describe_outages(outages: Sequence[JobOutage], nodes: Sequence[str], now: float) -> str:
    """Return a sentence on one job's outages, oldest first. ``nodes``: those that it runs on."""
    last = outages[-1]
    job = last.job
    if not last.is_over:
        if job.state.final or job.state is JobState.SUSPENDED:
            return f"{job.name} stopped, and is {job.state.lower()} now."
        verb = "has been restarting"
        if job.state is JobState.PENDING or last.incidents[-1].action is FollowUp.REPLACE:
            verb = "has been waiting for a node"
        return f"{job.name} {verb} for {_format_seconds(now - last.at)}."
    lost_s = sum(max(one.recovery_seconds or 0.0 for one in each.incidents) for each in outages)
    times = format_times(len(outages))
    protection = job.protection.report
    if protection and protection.level is ProtectionLevel.NONE:
        return f"{job.name} started over{times}, because it has no protection."
    verb = f"resumed{times}"
    if last.node and nodes and last.node not in nodes and not times:
        verb = f"moved to {format_names(nodes)}"
    return f"{job.name} {verb} and lost {_format_seconds(lost_s)}."


def format_times(count: int) -> str:
    """Return what follows a verb that has happened so often."""
    return f" {count} times" if count > 1 else ""


def _format_seconds(seconds: float) -> str:
    return format_duration(max(1, round(seconds)))
