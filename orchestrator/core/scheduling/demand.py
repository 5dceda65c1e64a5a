"""What the cluster must have so that its waiting jobs can start, for an autoscaler. PURE."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable

from orchestrator.core.model.resources import NodeRequirements
from orchestrator.core.model.workloads import RunningJob
from orchestrator.core.scheduling.scheduler import SchedulingResult

# How many times each need; empty: no job waits for nodes.
ClusterDemand = tuple[tuple[NodeRequirements, int], ...]
# A longer queue would add nothing to any real cluster, but slow its autoscaler down.
MOST_WANTED = 2048


def compute_demand(decided: SchedulingResult, holders: Iterable[RunningJob]) -> ClusterDemand:
    """Return what the cluster must have so that its waiting jobs can start.

    Include the jobs that run, because the autoscaler compares the demand with all resources,
    used or not.

    More nodes do not help a job at its project's limit or quota, so such a job does not count.
    """
    wanted: Counter[NodeRequirements] = Counter()
    left = MOST_WANTED
    accounts = decided.shares.accounts
    below_limit = {name: max(0.0, account.below_limit) for name, account in accounts.items()}
    in_quota = {
        name: max(0.0, sum(one.firm_left().values())) if one.project.quota else math.inf
        for name, one in accounts.items()
    }
    for request in decided.queue:
        if left <= 0:
            break
        # The accounts count claims already.
        each = 0 if request.id in decided.claims else request.need.gpus
        limit = below_limit.get(request.project, math.inf)
        quota = in_quota.get(request.project, math.inf)
        allowed = limit if request.preemptible else min(limit, quota)
        nodes = (
            request.nodes if not each or each * request.nodes <= allowed else int(allowed / each)
        )
        if nodes >= request.fewest:
            wanted[request.need] += nodes
            left -= nodes
            below_limit[request.project] = limit - each * nodes
            if not request.preemptible:
                in_quota[request.project] = quota - each * nodes
    if not wanted:
        return ()
    for holder in holders:
        wanted[holder.need] += 0 if holder.leaving else len(holder.nodes)
    return tuple(sorted((+wanted).items(), key=repr))
