"""Chooses a reserve for each running job. PURE.

A reserve is an agent without ranks on a free node. It gets ready like a spare, but holds no
capacity and costs the job nothing. If the scheduler grants its node to the job, the same agent goes
on. If another job gets the node, the reserve ends, and that job does not wait for it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from keepstep.frameworks.registry import FRAMEWORKS
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, ClusterView, Job, is_training
from orchestrator.jobs.model.states import AttemptState
from orchestrator.nodes.model.node import Node
from orchestrator.scheduling.model.resources import GPUS, node_requirements
from orchestrator.scheduling.rules.node_capacity import list_node_capacities
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from orchestrator.scheduling.rules.requests import list_node_labels, node_report
from workers.contract.messages import NodeReport

AFTER_S = 20.0  # from an attempt's first step, so that short jobs get no reserve


def choose_reserves(
    updates: Iterable[JobUpdate], cluster: ClusterView, granted: Collection[str], now: float
) -> dict[str, NodeCapacity]:
    """Return by job id the node that should be its reserve. A node serves one job.

    ``granted``: ids of the nodes that the scheduler has given away in this pass.
    """
    jobs = list(_list_gaining_jobs(updates, cluster, now))
    if not jobs:
        return {}
    attempts = [each for each in cluster.attempts.values() if each.state is not AttemptState.ENDED]
    held = {place.node_id for attempt in attempts for place in attempt.nodes}.union(granted)
    in_use = {place.node_id for attempt in attempts for place in attempt.reserves}
    nodes = {node.id: node for node in cluster.nodes or ()}
    free = (node for node in nodes.values() if node.id not in held)
    pool = NodePool(list_node_capacities(free, attempts=(), groups={}))
    chosen: dict[str, NodeCapacity] = {}
    taken: set[str] = set()
    jobs.sort(key=lambda each: (-each[0].spec.priority, each[0].created_at))
    for job, attempt, report in jobs:
        if len(taken) == len(pool.nodes):
            break
        own = {place.node_id for place in attempt.reserves}
        barred = taken.union(
            report.shunned,
            report.unfit,
            job.scheduling.node_history.avoided,
            cluster.nodes_in_check - own,  # imports would disturb a check, but waiting does not
        )
        fitting = _list_fitting_nodes(job, attempt, nodes, pool, barred)
        if fitting:
            # The scheduler gives away low ids first, so a high one stays free for longest.
            best = max(fitting, key=lambda node: (node.id in own, node.id not in in_use, node.id))
            chosen[job.id] = best
            taken.add(best.id)
    return chosen


def _list_gaining_jobs(
    updates: Iterable[JobUpdate], cluster: ClusterView, now: float
) -> Iterator[tuple[Job, Attempt, NodeReport]]:
    """Yield the jobs whose next node would take long to get ready."""
    for update in updates:
        job, attempt = update.job, update.attempt
        report = node_report(job, attempt, cluster)
        if attempt is None or report is None or job.spec.resources.spare_nodes:
            continue
        is_slow_to_start = FRAMEWORKS[job.spec.framework].preload or job.spec.runtime is not None
        is_due = is_training(job) and now - (attempt.started_at or now) >= AFTER_S
        # A job that recovers keeps its reserve.
        if is_slow_to_start and job.spec.restart.enabled and (is_due or attempt.reserves):
            yield job, attempt, report


def _list_fitting_nodes(
    job: Job, attempt: Attempt, nodes: Mapping[str, Node], pool: NodePool, barred: Collection[str]
) -> list[NodeCapacity]:
    """Return the nodes of the ``pool`` that could replace one of the job's."""
    requirements = node_requirements(job.spec.resources)
    selector = requirements.selector.agreeing_with(list_node_labels(attempt, nodes))
    mask = pool.nodes_with_capacity(requirements.with_selector(selector), barred)
    fitting = (pool.nodes[column] for column in mask.nonzero()[0])
    # Ray chooses a job's GPUs only when it holds them. With none or all, there is no choice.
    return [node for node in fitting if attempt.gpus_per_node in (0, node.total.get(GPUS))]
