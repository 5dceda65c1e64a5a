"""What the cluster must have so that its waiting jobs can start, for an autoscaler. PURE."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from orchestrator.core.resources import Need
from orchestrator.core.scheduling.contenders import Holder
from orchestrator.core.scheduling.scheduler import Obstacle, Schedule

Demand = tuple[tuple[Need, int], ...]  # how many times each need; empty: no job waits for nodes
MOST_WANTED = 2048  # a longer queue would add nothing to any real cluster, but slow its autoscaler down


def demand(decided: Schedule, holders: Iterable[Holder]) -> Demand:
    """Include the jobs that run, because the autoscaler compares the demand with all resources, used or not.

    More nodes do not help a job at its project's limit or quota, so such a job does not count."""
    wanted: Counter[Need] = Counter()
    left = MOST_WANTED
    for request in decided.queue:
        project = decided.shares.of(request.project).project
        obstacle = decided.obstacles.get(request.id)
        if left > 0 and obstacle is not Obstacle.LIMIT and not (obstacle is Obstacle.QUOTA and project.quota):
            wanted[request.need] += request.nodes
            left -= request.nodes
    if not wanted:
        return ()
    for holder in holders:
        wanted[holder.need] += 0 if holder.leaving else len(holder.nodes)
    return tuple(sorted((+wanted).items(), key=repr))
