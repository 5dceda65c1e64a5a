"""What the cluster must have so that its waiting jobs can start, for an autoscaler. PURE."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable

from orchestrator.core.model.resources import NodeRequirements
from orchestrator.core.model.workloads import RunningJob
from orchestrator.core.scheduling.scheduler import SchedulingResult

# Pairs of a need and the number of nodes wanted with it; empty if no job waits for nodes.
ClusterDemand = tuple[tuple[NodeRequirements, int], ...]
# A longer queue would add nothing to any real cluster, but slow its autoscaler down.
MOST_WANTED = 2048


def compute_demand(schedule: SchedulingResult, running_jobs: Iterable[RunningJob]) -> ClusterDemand:
    """Return what the cluster must have so that its waiting jobs can start.

    Include the jobs that run, because the autoscaler compares the demand with all resources,
    used or not.

    More nodes do not help a job at its project's limit or quota, so such a job does not count.
    """
    wanted: Counter[NodeRequirements] = Counter()
    # Cap the demand, because a very long queue would only slow the autoscaler down.
    nodes_left = MOST_WANTED
    accounts = schedule.accounts.accounts
    # By project: the GPUs that its limit, and its quota, still allow.
    below_limit = {name: max(0.0, account.gpus_below_limit) for name, account in accounts.items()}
    in_quota = {
        name: max(0.0, sum(one.left_for_unpreemptible().values()))
        if one.project.quota
        else math.inf
        for name, one in accounts.items()
    }
    for request in schedule.queue:
        if nodes_left <= 0:
            break
        # A job with a claim on capacity is charged to its project already, so it takes nothing
        # more.
        gpus_per_node = 0 if request.id in schedule.claims else request.requirements.gpus
        limit_left = below_limit.get(request.project, math.inf)
        quota_left = in_quota.get(request.project, math.inf)
        # A preemptible job may borrow GPUs beyond the quota, so only the limit caps it.
        allowed_gpus = limit_left if request.preemptible else min(limit_left, quota_left)
        nodes = request.nodes
        if gpus_per_node and gpus_per_node * nodes > allowed_gpus:
            nodes = int(allowed_gpus / gpus_per_node)
        if nodes >= request.min_nodes:
            wanted[request.requirements] += nodes
            nodes_left -= nodes
            below_limit[request.project] = limit_left - gpus_per_node * nodes
            if not request.preemptible:
                in_quota[request.project] = quota_left - gpus_per_node * nodes
    # Without a waiting job that more nodes would help, ask for nothing.
    if not wanted:
        return ()
    for running_job in running_jobs:
        if running_job.nodes and not running_job.leaving:
            wanted[running_job.requirements] += len(running_job.nodes)
    demand = [(requirements, count) for requirements, count in wanted.items() if count > 0]
    return tuple(sorted(demand, key=repr))  # any stable order will do
