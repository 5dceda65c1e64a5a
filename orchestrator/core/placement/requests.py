"""Turns jobs and attempts into what the scheduler knows: requests and holders. PURE."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from keepstep.reasons import Reason
from orchestrator.core.lifecycle.inactive_jobs import run_deadline, waiting_since
from orchestrator.core.lifecycle.preemptibility import cannot_save, has_overstayed
from orchestrator.core.model.entities import Attempt, ClusterView, Job, Node, Wish
from orchestrator.core.model.node_labels import GPU_TYPE, NodeLabels, get_label
from orchestrator.core.model.resources import node_requirements
from orchestrator.core.model.states import AttemptState, DesiredJobState, JobState
from orchestrator.core.model.workloads import PlacementRequest, RunningJob, SchedulerConfig
from orchestrator.core.placement.estimates import expected_end
from workers.contract.messages import VACATES_SINCE, NodePlace, NodeReport, Outcome
from workers.policy.checkpoints.final_checkpoint import FINAL_SAVE_S

NodesById = Mapping[str, Node]  # by id


def build_waiting_request(
    job: Job, attempt: Attempt | None, rules: SchedulerConfig, now: float
) -> PlacementRequest:
    """Return the request of a PENDING job. ``attempt``: its last."""
    resources = job.spec.resources
    waited_s = job.waits.queued_s + max(0.0, now - waiting_since(job, attempt))
    return PlacementRequest(
        **_standing(job, rules, waited_s, now),
        need=node_requirements(resources),
        nodes=resources.nodes,
        fewest=min_nodes_to_start(job),
        spares=resources.spare_nodes,
        avoided=find_suspect_nodes(job, attempt) | job.turn.node_history.avoided,
        longest_run_s=_longest_run_s(job, now),
        claim=job.turn.claim,
    )


def standing_changes_at(
    job: Job, attempt: Attempt | None, rules: SchedulerConfig, now: float
) -> float:
    """Return until when waiting changes neither a job's level nor whether it is overdue.

    That is a second early, because of rounding.
    """
    began_at = waiting_since(job, attempt) - job.waits.queued_s
    moments = (began_at + rules.max_wait_s / 2, began_at + rules.max_wait_s)
    return next((at - 1.0 for at in moments if now < at + 1.0), math.inf)


def min_nodes_to_start(job: Job) -> int:
    """Return the fewest nodes on which the job may start.

    A job starts small unless its script, or a checkpoint that we know nothing about, may need
    all nodes.
    """
    resources = job.spec.resources
    elastic = job.turn.elastic
    return (
        resources.min_nodes
        if resources.min_nodes and (job.stored_step is None if elastic is None else elastic)
        else resources.nodes
    )


def find_suspect_nodes(job: Job, attempt: Attempt | None) -> frozenset[str]:
    """Return the nodes that may have caused the loss of the last attempt: the blamed one, or else
    all if it never trained.
    """
    if attempt is None or attempt.outcome is not Outcome.LOST:
        return frozenset()
    blamed = job.open_incidents[-1].blamed_node if job.open_incidents else None
    if blamed is not None:
        return frozenset({blamed})
    return (
        frozenset()
        if attempt.started_at is not None
        else frozenset(place.node_id for place in attempt.nodes)
    )


def node_report(job: Job, attempt: Attempt | None, world: ClusterView) -> NodeReport | None:
    """Return the newest report of an attempt that should keep running."""
    view = world.groups.get((job.id, job.attempt))
    if (
        view is None
        or view.report is None
        or attempt is None
        or attempt.state is not AttemptState.ACTIVE
    ):
        return None
    return view.report.nodes if view.report.version == attempt.report_version else None


def can_vacate(job: Job, world: ClusterView) -> bool:
    """Return whether the job's coordinator is new enough to read such a request."""
    view = world.groups.get((job.id, job.attempt))
    return view is not None and view.report is not None and view.report.schema >= VACATES_SINCE


def unacknowledged_nodes(attempt: Attempt, report: NodeReport) -> tuple[NodePlace, ...]:
    return tuple(place for place in attempt.nodes if place.index >= report.next_index)


def build_running_request(
    job: Job, attempt: Attempt, world: ClusterView, nodes: NodesById, now: float
) -> PlacementRequest | None:
    """Return the request of a job that lacks nodes, or else spares.

    New nodes must agree with the old ones, just as at its start.
    """
    report = node_report(job, attempt, world)
    if report is None or not report.wanted:
        return None
    coming = len(unacknowledged_nodes(attempt, report))
    missing = report.missing - coming
    wanted = report.wanted - coming
    if wanted <= 0:
        return None
    never_had = (
        job.spec.resources.nodes - len({rank.node_index for rank in attempt.ranks})
        if attempt.ranks
        else 0
    )
    # Only these may pass quota and limit.
    to_replace = missing - never_had if report.gone or report.draining else 0
    need = node_requirements(job.spec.resources)
    labels = _labels(attempt, nodes)
    may_mix = need.selector.gpu_types and GPU_TYPE not in need.selector.same
    own_types = {get_label(one, GPU_TYPE) for one in labels}
    of_other_types = {
        node.id
        for node in nodes.values()
        if may_mix and get_label(node.labels, GPU_TYPE) not in own_types
    }
    return PlacementRequest(
        **_standing(job, world.rules, job.waits.queued_s, now),
        need=need.on(need.selector.beside(labels)),
        nodes=next(count for count in (to_replace, missing, wanted) if count > 0),
        barred=report.shunned | {place.node_id for place in attempt.nodes},
        avoided=job.turn.node_history.avoided | of_other_types,
        preferred=_prefer_copy_holder(job, world, nodes) & {report.last_state_on},
        machines=tuple(
            place.name
            for place in attempt.nodes
            if place.index not in report.gone and place.index not in report.draining
        ),
        longest_run_s=_longest_run_s(job, now),
        claim=job.turn.claim,
        replaces=to_replace > 0,
        only_spares=missing <= 0,
    )


def _prefer_copy_holder(job: Job, world: ClusterView, nodes: NodesById) -> frozenset[str]:
    """There, the state need not cross the network.

    That is worth neither a cold start nor a shortage of memory.
    """
    site = job.copy_site
    warm = world.warm_nodes.get(job.id)
    if site is None or site.holder is None or (node := nodes.get(site.holder.node_id)) is None:
        return frozenset()
    has_memory = node.free_memory_gb >= job.spec.resources.memory_gb + site.memory_gb
    return frozenset({node.id} if has_memory and (not warm or node.id in warm) else ())


def build_running_job(
    job: Job, attempt: Attempt, world: ClusterView, nodes: NodesById, now: float
) -> RunningJob:
    """Return what the scheduler knows about an attempt that has not ended.

    Nodes that it must replace do not count.
    """
    report = node_report(job, attempt, world)
    turn = job.turn
    gone, idle = (report.gone, report.idle) if report else ((), ())
    held = [
        p
        for p in attempt.nodes
        if p.node_id in nodes and nodes[p.node_id].wish is not Wish.DRAINING
    ]
    # That may last, so no other job should wait for these nodes.
    lacks_storage = job.reason == Reason.STORAGE_UNAVAILABLE
    is_stuck = (
        lacks_storage or job.unreachable_since is not None or job.reason == Reason.NOT_REMOVED
    )
    trains = (
        job.state is JobState.RUNNING
        and job.desired is DesiredJobState.RUN
        and turn.trains_since is not None
        and not attempt.have_all_ranks_succeeded
    )
    refused = cannot_save(job, now)
    switch_s = turn.save_s + turn.restore_s
    moves = bool(attempt.ranks) and all(
        rank.restored_at for rank in attempt.ranks if not rank.serves
    )
    found = RunningJob(
        **_standing(job, world.rules, job.waits.queued_s, now),
        need=node_requirements(job.spec.resources),
        nodes=tuple(place.node_id for place in held if place.index not in gone),
        releasing=tuple(place.node_id for place in held if place.index in gone),
        attempt=attempt.number,
        idle=frozenset(place.node_id for place in held if place.index in idle),
        barred=report.shunned if report else frozenset(),
        labels=_labels(attempt, nodes),
        leaving=attempt.state in (AttemptState.ENDING, AttemptState.REMOVING) and not is_stuck,
        stays=report is None or refused or not (trains and can_vacate(job, world)),
        refused=refused,
        protected_until=(turn.trains_since or now) + world.rules.min_run_for(switch_s),
        switch_s=switch_s,
        moves=moves,
        fewest=job.spec.resources.min_nodes if turn.elastic else None,
        ends_at=expected_end(job, now) or math.inf,
    )
    if has_overstayed(job, now):  # it may lose steps, so it is the dearest victim
        return replace(
            found,
            stays=False,
            refused=False,
            protected_until=0.0,
            switch_s=switch_s + FINAL_SAVE_S,
            moves=False,
            fewest=None,
        )
    return found


def _standing(job: Job, rules: SchedulerConfig, waited_s: float, now: float) -> dict[str, Any]:
    run_s = max(
        now - job.created_at - waited_s - job.waits.suspended_s - job.waits.awaited_s,
        rules.sets_run_s.get(job.member_of, 0.0),
    )
    return {
        "id": job.id,
        "project": job.project,
        "priority": job.spec.priority,
        "created_at": job.created_at,
        "level": rules.level(run_s, waited_s),
        "overdue": waited_s >= rules.max_wait_s,
        "preemptible": job.preemptible,
    }


def _longest_run_s(job: Job, now: float) -> float:
    limit = run_deadline(job)
    return (job.spec.timeouts.run_s or math.inf) if limit is None else limit - now


def _labels(attempt: Attempt, nodes: NodesById) -> tuple[NodeLabels, ...]:
    """Return the labels of the attempt's nodes.

    One that Ray no longer lists never returns, so it does not count.
    """
    return tuple(nodes[place.node_id].labels for place in attempt.nodes if place.node_id in nodes)
