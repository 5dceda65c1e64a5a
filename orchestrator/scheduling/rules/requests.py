"""Turns nodes, jobs and attempts into the scheduler's capacity, requests and running jobs. PURE.

A request is a job's wish for nodes, and a ``RunningJob`` has some. ``job.scheduling`` is the job's
saved state in the scheduler. In a coordinator's ``NodeReport``, ``missing`` counts the nodes that
the job lacks for its full size, and ``wanted`` adds the spares. ``gone`` has the indexes of lost
nodes, ``idle`` those of spares, and ``shunned`` the ids of nodes that it cannot use.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.entities import Attempt, ClusterView, GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.inactive_jobs import waiting_since
from orchestrator.jobs.rules.lifecycle.preemptibility import has_overstayed
from orchestrator.nodes.model.node import (
    GPU_TYPE,
    DesiredNodeState,
    Node,
    NodeLabels,
    NodeState,
    get_label,
)
from orchestrator.scheduling.model import (
    Capacity,
    PlacementRequest,
    RunningJob,
    SchedulerConfig,
    make_capacity,
    node_requirements,
)
from orchestrator.scheduling.rules.pool import NodeCapacity, NodePool
from workers.contract.messages import GroupPhase, NodePlace, NodeReport, Outcome

ResourceAmounts = tuple[float, float, float]  # the arguments of ``make_capacity``


def list_node_capacities(
    nodes: Iterable[Node], attempts: Iterable[Attempt], groups: Mapping[tuple[str, int], GroupView]
) -> list[NodeCapacity]:
    """Return the free capacity of each ready node: neither reserved by an attempt nor used in Ray.

    Ray does not know groups that are still being created, so their share is subtracted from Ray's
    free resources too.
    """
    reserved: dict[str, list[tuple[Attempt, bool]]] = {}
    for attempt in attempts:
        if attempt.state is AttemptState.ENDED:
            continue
        view = groups.get((attempt.job_id, attempt.number))
        is_known_to_ray = view is not None and view.presence is GroupPresence.PRESENT
        for place in attempt.nodes:
            reserved.setdefault(place.node_id, []).append((attempt, is_known_to_ray))
    capacities = []
    for node in sorted(nodes, key=lambda n: n.id):
        # A head may have no cores.
        if (
            node.state is not NodeState.READY
            or node.desired is not DesiredNodeState.SCHEDULABLE
            or node.cpus <= 0
        ):
            continue
        free = _free_capacity(node, reserved.get(node.id, ()))
        capacities.append(
            NodeCapacity(
                node.id,
                make_capacity(node.cpus, node.gpus, node.memory_gb),
                free,
                node.name,
                node.labels,
            )
        )
    return capacities


def _free_capacity(node: Node, reserved: Iterable[tuple[Attempt, bool]]) -> Capacity:
    """Return what is free on a node both by our own books and by Ray's.

    ``reserved``: each attempt on the node, and whether Ray counts its group already.
    """
    free_for_us: ResourceAmounts = node.cpus, node.gpus, node.memory_gb
    free_in_ray = node.free_cpus, node.free_gpus, node.free_memory_gb
    for attempt, is_known_to_ray in reserved:
        free_for_us = _subtract(free_for_us, attempt)
        if not is_known_to_ray:
            free_in_ray = _subtract(free_in_ray, attempt)
    cpus, gpus, memory_gb = map(min, free_for_us, free_in_ray, strict=True)
    return make_capacity(max(0.0, cpus), max(0.0, gpus), max(0.0, memory_gb))


def _subtract(amounts: ResourceAmounts, attempt: Attempt) -> ResourceAmounts:
    cpus, gpus, memory_gb = amounts
    return cpus - attempt.cpus_per_node, gpus - attempt.gpus_per_node, memory_gb - attempt.memory_gb


def idle_pool(nodes: Iterable[Node]) -> NodePool:
    """Return the ready nodes as if they had no jobs and no cordons."""
    uncordoned = (replace(node, desired=DesiredNodeState.SCHEDULABLE) for node in nodes)
    return NodePool(list_node_capacities(uncordoned, attempts=(), groups={}))


UNSAVED_WORK_S = 900.0  # what we assume that a job loses if it cannot save
NodesById = Mapping[str, Node]


def build_waiting_request(
    job: Job, attempt: Attempt | None, config: SchedulerConfig, now: float
) -> PlacementRequest:
    """Return the request of a PENDING job. ``attempt``: its last."""
    resources = job.spec.resources
    waited_s = job.waits.queued_s + max(0.0, now - waiting_since(job, attempt))
    return PlacementRequest(
        **_build_workload_fields(job, config, waited_s, now),
        requirements=node_requirements(resources),
        nodes=resources.nodes,
        min_nodes=min_nodes_to_start(job),
        node_counts=job.spec.node_counts,
        spares=resources.spare_nodes,
        avoided_nodes=find_suspect_nodes(job, attempt) | job.scheduling.node_history.avoided,
        claim=job.scheduling.claim,
    )


def min_nodes_to_start(job: Job) -> int:
    """Return the fewest nodes on which the job may start.

    A job may start with ``min_nodes`` if its script has shown that it allows another number of
    ranks. If that is not known yet, it may do so unless it has a checkpoint, which may need all
    nodes.
    """
    may_start_small = job.scheduling.elastic
    if may_start_small is None:  # it has not trained yet
        may_start_small = job.stored_step is None
    return job.spec.node_counts[-1] if may_start_small else job.spec.resources.nodes


def find_suspect_nodes(job: Job, attempt: Attempt | None) -> frozenset[str]:
    """Return the ids of the nodes that may have caused the loss of the last attempt.

    That is the blamed node, or else all its nodes if it never trained.
    """
    if attempt is None or attempt.outcome is not Outcome.LOST:
        return frozenset()
    blamed = job.open_incidents[-1].blamed_node if job.open_incidents else None
    if blamed is not None:
        return frozenset({blamed})
    if attempt.started_at is None:
        return frozenset(place.node_id for place in attempt.nodes)
    return frozenset()


def node_report(job: Job, attempt: Attempt | None, cluster: ClusterView) -> NodeReport | None:
    """Return what an active attempt's coordinator reports about its nodes.

    Return None if the coordinator has not answered, or if the version of its report differs from
    the one that the attempt has recorded.
    """
    view = cluster.groups.get((job.id, job.attempt))
    if (
        view is None
        or view.report is None
        or attempt is None
        or attempt.state is not AttemptState.ACTIVE
    ):
        return None
    return view.report.nodes if view.report.version == attempt.report_version else None


def unacknowledged_nodes(attempt: Attempt, report: NodeReport) -> tuple[NodePlace, ...]:
    """Return the nodes that the attempt was granted, but that its coordinator has not accepted."""
    return tuple(place for place in attempt.nodes if not report.has_accepted(place.index))


def build_running_request(
    job: Job, attempt: Attempt, cluster: ClusterView, nodes: NodesById, now: float
) -> PlacementRequest | None:
    """Return the request of a running job for more nodes, or None if it wants none.

    It asks first for replacements, then for the rest of its full size, then for spares. New nodes
    must agree with the old ones in their labels, just as at its start.
    """
    report = node_report(job, attempt, cluster)
    if report is None or not report.wanted:
        return None
    # The report does not count the nodes that the job has been given, but that its coordinator has
    # not acknowledged yet.
    already_granted = len(unacknowledged_nodes(attempt, report))
    missing = report.missing - already_granted
    wanted = report.wanted - already_granted  # includes spares
    if wanted <= 0:
        return None
    to_replace = _count_replacements(job, attempt, report, missing)
    if to_replace > 0:
        count = to_replace
    elif missing > 0:
        count = missing
    else:
        count = wanted
    requirements = node_requirements(job.spec.resources)
    labels = list_node_labels(attempt, nodes)
    # Even a job that may mix GPU types prefers those that it has.
    of_other_types = set()
    if requirements.selector.gpu_types and GPU_TYPE not in requirements.selector.same:
        current_types = {get_label(one, GPU_TYPE) for one in labels}
        of_other_types = {
            node.id
            for node in nodes.values()
            if get_label(node.labels, GPU_TYPE) not in current_types
        }
    return PlacementRequest(
        **_build_workload_fields(job, cluster.scheduler_config, job.waits.queued_s, now),
        requirements=requirements.with_selector(requirements.selector.agreeing_with(labels)),
        nodes=count,
        # A job never gets a barred node, and gets an avoided one only if no other is free.
        barred_nodes=report.shunned | {place.node_id for place in attempt.nodes},
        avoided_nodes=job.scheduling.node_history.avoided | of_other_types,
        warm_nodes=tuple(place.node_id for place in attempt.reserves),
        # The scheduler spreads a job over machines, so it needs those on which the job stays.
        machines=tuple(
            place.name
            for place in attempt.nodes
            if place.index not in report.gone and place.index not in report.draining
        ),
        claim=job.scheduling.claim,
        is_replacement=to_replace > 0,
        only_spares=missing <= 0,
    )


def _count_replacements(job: Job, attempt: Attempt, report: NodeReport, missing: int) -> int:
    """Return how many of the ``missing`` nodes take the place of lost or draining ones.

    Only replacements may exceed the project's quota and limit. If the job already ran below its
    full size, the other missing nodes would let it grow. The result may be negative.
    """
    if not report.gone and not report.draining:
        return 0
    # No rank has reported yet, so nothing shows that the job ran below its full size.
    if not attempt.ranks:
        return missing
    current_size = len({rank.node_index for rank in attempt.ranks})
    below_full_size = job.spec.resources.nodes - current_size
    return missing - below_full_size


def build_running_job(
    job: Job, attempt: Attempt, cluster: ClusterView, nodes: NodesById, now: float
) -> RunningJob:
    """Return what the scheduler knows about an attempt that has not ended.

    The nodes that it must replace do not count as its own. See ``RunningJob`` for the fields.
    """
    report = node_report(job, attempt, cluster)
    scheduling = job.scheduling
    gone_indexes = report.gone if report else ()
    spare_indexes = report.idle if report else ()
    places = [
        place
        for place in attempt.nodes
        if place.node_id in nodes and nodes[place.node_id].desired is not DesiredNodeState.DRAINING
    ]
    # A stuck attempt may take long to end, so no other job should wait for its nodes.
    lacks_storage = job.reason == Reason.STORAGE_UNAVAILABLE
    cannot_end = job.reason in (Reason.UNREACHABLE, Reason.NEEDS_ACTION)
    is_stuck = lacks_storage or cannot_end or job.unreachable_since is not None
    trains = (
        job.state is JobState.RUNNING
        and job.stop is None
        and scheduling.trains_since is not None
        and not attempt.have_all_ranks_succeeded
    )
    is_unable_to_save = job.cannot_save(now)
    switch_s = scheduling.save_s + scheduling.restore_s
    view = cluster.groups.get((job.id, attempt.number))
    running_job = RunningJob(
        **_build_workload_fields(job, cluster.scheduler_config, job.waits.queued_s, now),
        requirements=node_requirements(job.spec.resources),
        nodes=tuple(place.node_id for place in places if place.index not in gone_indexes),
        releasing_nodes=tuple(place.node_id for place in places if place.index in gone_indexes),
        attempt=attempt.number,
        spare_nodes=frozenset(place.node_id for place in places if place.index in spare_indexes),
        leaving=attempt.state in (AttemptState.ENDING, AttemptState.REMOVING) and not is_stuck,
        is_saving_final_state=bool(view and view.report and view.report.phase is GroupPhase.ENDING),
        # It can make room for another job only while it reports, trains and is able to save.
        cannot_yield=report is None or is_unable_to_save or not trains,
        failed_to_yield=is_unable_to_save,
        # It cannot be preempted during its minimum run, which grows with its time to save and
        # restore.
        protected_until=(scheduling.trains_since or now)
        + cluster.scheduler_config.min_run_for(switch_s),
        switch_s=switch_s,
    )
    if has_overstayed(job, now):
        # It has been unable to save for too long, so nothing protects it anymore. But it may lose
        # steps, so a longer ``switch_s`` makes it a more costly job to preempt.
        return replace(
            running_job,
            cannot_yield=False,
            failed_to_yield=False,
            protected_until=0.0,
            switch_s=switch_s + UNSAVED_WORK_S,
        )
    return running_job


def _build_workload_fields(
    job: Job, config: SchedulerConfig, waited_s: float, now: float
) -> dict[str, Any]:
    """Return the fields of ``SchedulerWorkload`` that decide a job's place in the queue.

    ``waited_s``: its total time in the queue.
    """
    # The queue level rises with the job's run time, which is its age less all waits.
    run_s = now - job.created_at - waited_s - job.waits.suspended_s - job.waits.awaited_s
    return {
        "id": job.id,
        "project": job.project,
        "priority": job.spec.priority,
        "created_at": job.created_at,
        "level": config.level(run_s, waited_s),
        "overdue": waited_s >= config.max_wait_s,
        "preemptible": job.preemptible,
    }


def list_node_labels(attempt: Attempt, nodes: NodesById) -> tuple[NodeLabels, ...]:
    """Return the labels of the attempt's nodes.

    One that Ray no longer lists never returns, so it does not count.
    """
    return tuple(nodes[place.node_id].labels for place in attempt.nodes if place.node_id in nodes)
