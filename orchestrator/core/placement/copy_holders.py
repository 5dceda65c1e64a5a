"""Chooses the copy holder of each job that trains on one node: another machine that keeps its
newest snapshot in spare memory.

PURE.

Invariants
- Copies get what the scheduler has left over. It never sees them, and neither do quotas, the ledger
  and the autoscaler.
- A copy stays where it is until its node fails, closes, or needs the memory.
- A holder is saved with the job before its coordinator hears of it.
- Withdrawing a copy never discards the last good state: the coordinator restores or saves that
  first.

A copy's ``site`` is what is saved with the job: the holder, the memory that the copy needs, or the
obstacle that leaves it without a holder. The last good state is on a holder if the job can get it
nowhere else, for example after the loss of its node. ``report`` is what the job's coordinator says
about its nodes. A spare is a node that a job holds in
reserve.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from keepstep.reasons import EventReason
from orchestrator.core.actions import JobUpdate
from orchestrator.core.insights.work_at_risk import explain_missing_copy
from orchestrator.core.model.claims import CopyObstacle, CopySite
from orchestrator.core.model.entities import (
    Attempt,
    ClusterView,
    Job,
    JobEvent,
    Node,
    NodeState,
    Wish,
)
from orchestrator.core.model.node_labels import NodeSelector
from orchestrator.core.model.resources import ROUNDING, NodeRequirements, node_requirements
from orchestrator.core.model.states import AttemptState, JobState
from orchestrator.core.placement.node_capacity import list_node_capacities
from orchestrator.core.placement.requests import node_report
from orchestrator.core.scheduling.pool import NodePool
from workers.contract.messages import NodePlace, NodeReport

AGENT_GB = 0.1  # for the holder's process
STEPS_HELD = 2  # each may be as large as the job's own memory
FULL_PERCENT = 85.0  # no new copy fills a node's memory beyond this
MOST_COPIES = 16  # on one node; each takes a process and a share of the network
# After this many failed holders, a job tries no others. The cause is then probably its own, and
# each try costs it snapshots.
MOST_FAILED = 3
MOST_WITHDRAWN = 8  # earlier holders that a job remembers
MOST_SEARCHES = 100  # in one pass
# A node with such a drawback counts as if it had so many more copies.
SAME_RACK_PENALTY = 8
CANNOT_TAKE_OVER_PENALTY = 4


@dataclass(slots=True)
class _CopyAssignment:
    """The working state of one job's copy during a pass.

    ``report``: None if its coordinator is silent or ending. ``why_left``: why the copy has left its
    holder in this pass; empty if it has not.
    """

    job: Job
    attempt: Attempt
    report: NodeReport | None
    site: CopySite
    why_left: str = ""

    @property
    def is_last_state(self) -> bool:
        """Whether the current holder has the job's last good state."""
        return self.site.holder is not None and self.site.holder.node_id == self.site.last_state_on

    @property
    def is_training(self) -> bool:
        """Whether the job reports and trains, and depends on no holder for its last state."""
        return (
            self.report is not None
            and self.job.state is JobState.RUNNING
            and not self.report.needs_copy
        )

    @property
    def is_too_large(self) -> bool:
        """Whether the job asks for more memory than ``STEPS_HELD`` of its snapshots can take."""
        return (
            self.report is not None
            and self.report.copy_bytes > STEPS_HELD * self.attempt.memory_gb * 2**30
        )

    @property
    def active_nodes(self) -> list[NodePlace]:
        """The job's active nodes; empty if its report does not name them."""
        indexes = self.report.lineup if self.report else ()
        return [place for place in self.attempt.nodes if place.index in indexes]

    def withdraw(self, why: str) -> None:
        """Withdraw the copy from its holder. ``why`` completes a sentence about that node."""
        assert self.site.holder is not None
        self.why_left = f"node {self.site.holder.label} {why}"
        withdrawn = (*self.site.withdrawn, self.site.holder.node_id)[-MOST_WITHDRAWN:]
        self.site = replace(
            self.site, holder=None, is_acknowledged=False, shares_machine=False, withdrawn=withdrawn
        )


def assign_holders(
    updates: Mapping[str, JobUpdate],
    cluster: ClusterView,
    placed: Mapping[str, Sequence[str]],
    now: float,
) -> dict[str, JobUpdate]:
    """Return the updates of the jobs whose copy changes.

    ``placed``: by job, the ids of the nodes that it gets in this pass.
    """
    # Ray did not answer, so we know nothing about the nodes.
    if cluster.nodes is None:
        return {}
    copies = [
        copy
        for update in updates.values()
        if update.attempt and (copy := _find_copy(update.job, update.attempt, cluster))
    ]
    if not copies:
        return {}
    nodes = {node.id: node for node in cluster.nodes}
    unreserved_gb = _compute_unreserved_gb(updates, cluster, placed)
    # Withdraw copies from nodes that have a fault or need their memory.
    copies_by_holder = defaultdict(list)
    for copy in copies:
        fault = _find_holder_fault(copy, nodes, cluster)
        if fault:
            copy.withdraw(fault)
        elif copy.site.holder:
            copies_by_holder[copy.site.holder.node_id].append(copy)
    for node_id in copies_by_holder.keys() & nodes.keys():
        unreserved_gb[node_id] = _withdraw_excess_copies(
            copies_by_holder[node_id], unreserved_gb[node_id], placed
        )
    # Find a holder for each copy that is wanted but has none.
    seeking = [
        copy for copy in copies if not copy.site.holder and copy.site.memory_gb and copy.is_training
    ]
    if seeking:
        candidates = _HolderCandidates(cluster, copies, unreserved_gb)
        for copy in _choose_searching_copies(seeking, now):
            candidates.appoint(copy)
    # ``job.turn.copy`` is the site that is saved with the job so far.
    return {
        copy.job.id: _add_copy_to_update(updates[copy.job.id], copy, now)
        for copy in copies
        if copy.site != copy.job.turn.copy
    }


def _find_copy(job: Job, attempt: Attempt, cluster: ClusterView) -> _CopyAssignment | None:
    """Return the copy that a job has or wants, updated from its coordinator's report.

    Return None if it neither has nor wants one. If the job no longer wants its copy, the site's
    ``memory_gb`` is 0.
    """
    report = node_report(job, attempt, cluster)
    site = job.copy_site
    wants_copy = report is not None and report.copy_bytes
    if attempt.state is AttemptState.ENDED or not (site or wants_copy):
        return None
    copy = _CopyAssignment(job, attempt, report, site or CopySite(attempt.number, memory_gb=0.0))
    last_state_on = _find_last_state(attempt, copy.site, cluster)
    if last_state_on != copy.site.last_state_on:
        copy.site = replace(copy.site, last_state_on=last_state_on)
    # Size and acknowledgment change only while the job trains, and only then does it get a new
    # site.
    if report is None or not copy.is_training:
        return copy if site else None
    if copy.site.withdrawn and job.has_copy:  # the new holder has a step, so forget the old ones
        copy.site = replace(copy.site, withdrawn=())
    # The holder needs memory for the copy and for its own process. The sum is rounded up to
    # 0.1 GiB, so that it seldom changes.
    memory_gb = math.ceil(10 * (report.copy_bytes / 2**30 + AGENT_GB)) / 10
    # The coordinator acknowledges a holder by repeating it in its report.
    is_acknowledged = copy.site.holder is not None and report.copy_holder == copy.site.holder
    if not report.copy_bytes:
        copy.site = CopySite(attempt.number, memory_gb=0.0)
    elif (memory_gb, is_acknowledged) != (copy.site.memory_gb, copy.site.is_acknowledged):
        copy.site = replace(copy.site, memory_gb=memory_gb, is_acknowledged=is_acknowledged)
    return copy


def _find_last_state(attempt: Attempt, site: CopySite, cluster: ClusterView) -> str | None:
    """Return the id of the holder that has the last good state, also while the attempt ends.

    The id comes from the job's report, so it counts only if it names a current or earlier holder of
    this job.
    """
    view = cluster.groups.get((attempt.job_id, attempt.number))
    if (
        view is None
        or view.report is None
        or view.report.nodes is None
        or view.report.version < attempt.report_version
    ):
        return site.last_state_on  # without a current report, keep what is saved
    reported_id = view.report.nodes.last_state_on
    holder_id = site.holder.node_id if site.holder else None
    own_holder_ids = (holder_id, *site.withdrawn, site.last_state_on)
    return reported_id if reported_id in own_holder_ids else None


def _compute_unreserved_gb(
    updates: Mapping[str, JobUpdate], cluster: ClusterView, placed: Mapping[str, Sequence[str]]
) -> dict[str, float]:
    """Return the GiB of each node that neither our jobs nor other users of Ray have reserved."""
    reserved: dict[str, float] = defaultdict(float)
    for attempt in cluster.attempts.values():
        if attempt.state is AttemptState.ENDED:
            continue
        for place in attempt.nodes:
            reserved[place.node_id] += attempt.memory_gb
    for job_id in placed.keys() & updates.keys():
        for node_id in placed[job_id]:
            reserved[node_id] += updates[job_id].job.spec.resources.memory_gb
    # ``free_memory_gb`` is Ray's figure. It covers other users, but not yet our newest placements.
    return {
        node.id: max(0.0, min(node.memory_gb - reserved[node.id], node.free_memory_gb))
        for node in cluster.nodes or ()
    }


def _find_holder_fault(
    copy: _CopyAssignment, nodes: Mapping[str, Node], cluster: ClusterView
) -> str | None:
    """Return why the holder's node can no longer keep the copy, or None if it can."""
    holder = copy.site.holder
    report = copy.report
    if holder is None or report is None:
        return None
    node = nodes.get(holder.node_id)
    if node is None or node.state is not NodeState.READY:
        return "has left the cluster"
    if node.wish is not Wish.SCHEDULABLE:
        if node.id in cluster.fault_by_node:
            return "has a fault"
        return "is being drained" if node.wish is Wish.DRAINING else "is cordoned"
    if node.id in report.failed_holders:
        return "was short of memory, or did not respond"
    # The remaining reasons apply only while the job trains. Otherwise it may need the copy to
    # recover.
    if not copy.is_training:
        return None
    if any(place.name == node.name for place in copy.active_nodes):
        return "now runs the job itself"
    return "may not keep a copy of this size" if copy.is_too_large else None


def _withdraw_excess_copies(
    copies: Sequence[_CopyAssignment], spare_gb: float, placed: Mapping[str, Sequence[str]]
) -> float:
    """Withdraw those of one node's copies that no longer fit into its ``spare_gb``.

    Return the GiB that are left. Large copies are withdrawn first, and last good states last. A
    silent job, which has no report, keeps its copy in any case.
    """
    left_gb = spare_gb - sum(copy.site.memory_gb for copy in copies)
    if left_gb >= 0:
        return left_gb

    def rank_for_keeping(copy: _CopyAssignment) -> tuple[bool, bool, float, str]:
        return copy.report is not None, not copy.is_last_state, copy.site.memory_gb, copy.job.id

    # Hand out the memory in the order of keeping: silent jobs, last good states, then small copies.
    for copy in sorted(copies, key=rank_for_keeping):
        assert copy.site.holder is not None
        needed_gb = copy.site.memory_gb
        job_node_ids = [place.node_id for place in copy.attempt.nodes]
        job_node_ids += placed.get(copy.job.id, ())
        if copy.site.holder.node_id in job_node_ids:
            # This is the job's own spare or replacement, where it has reserved memory already.
            needed_gb = max(0.0, needed_gb - copy.attempt.memory_gb) if copy.is_training else 0.0
        if needed_gb <= spare_gb + ROUNDING or copy.report is None:
            spare_gb = max(0.0, spare_gb - needed_gb)
        else:
            copy.withdraw("needs its memory for jobs")
    return spare_gb


def _choose_searching_copies(
    seeking: Sequence[_CopyAssignment], now: float
) -> list[_CopyAssignment]:
    """Return the copies that may search for a holder in this pass, at most ``MOST_SEARCHES``.

    New ones go first. Those that have found nothing before take turns: their starting point moves
    on with the clock.
    """
    new = [copy for copy in seeking if copy.site.obstacle is None]
    refused = [copy for copy in seeking if copy.site.obstacle is not None]
    first = int(now * MOST_SEARCHES) % max(1, len(refused))
    return (new + refused[first:] + refused[:first])[:MOST_SEARCHES]


class _HolderCandidates:
    """The nodes that could hold copies, and what they have left.

    Each array has one value per node, in the order of the pool. ``_spare_gb`` is the memory that
    nothing has reserved. ``_unused_gb`` is what copies may take until the measured use reaches
    ``FULL_PERCENT``.
    """

    def __init__(
        self, cluster: ClusterView, copies: Sequence[_CopyAssignment], spare_gb: Mapping[str, float]
    ) -> None:
        # Leave out nodes whose KeepStep is too old, and those that go away at a drain's deadline.
        usable = {node.id: node for node in cluster.nodes or () if node.deadline is None}
        self._cluster = cluster
        self._addresses = {node.id: node.address for node in cluster.nodes or ()}
        # The pool's free capacity serves only to prefer a holder that could run the job. Ray's
        # figures are enough for that, so we subtract no attempts.
        self._pool = NodePool(list_node_capacities(usable.values(), attempts=(), groups={}))
        nodes = [usable[node.id] for node in self._pool.nodes]
        counts = Counter(copy.site.holder.node_id for copy in copies if copy.site.holder)
        unused_gb = {}
        for node in nodes:
            unused_percent = FULL_PERCENT - cluster.memory_percent.get(node.name, 0.0)
            unused_gb[node.id] = node.memory_gb * unused_percent / 100
        for copy in copies:
            # The node's monitor cannot measure a copy that has not arrived yet.
            if copy.site.holder and copy.site.holder.node_id in unused_gb and not copy.job.has_copy:
                unused_gb[copy.site.holder.node_id] -= copy.site.memory_gb
        # Like a new job, a copy gets no node whose health check is still running.
        self._not_in_check = ~self._pool.mask(cluster.nodes_in_check)
        self._machines = np.array([node.name for node in nodes], str)
        self._racks = np.array([node.labels.get("rack", "") for node in nodes], str)
        self._copy_counts = np.array([counts[node.id] for node in nodes], int)
        self._spare_gb = np.array([spare_gb[node.id] for node in nodes], float)
        self._unused_gb = np.array([unused_gb[node.id] for node in nodes], float)

    def appoint(self, copy: _CopyAssignment) -> None:
        """Give the copy a holder, or the reason why it has none."""
        choice = CopyObstacle.TOO_LARGE if copy.is_too_large else self._choose_holder(copy)
        if isinstance(choice, CopyObstacle):
            if choice is not copy.site.obstacle:
                copy.site = replace(copy.site, obstacle=choice)
            return
        column = choice
        self._copy_counts[column] += 1
        self._spare_gb[column] -= copy.site.memory_gb
        self._unused_gb[column] -= copy.site.memory_gb
        # Like any node that joins an attempt, a holder gets the next unused index.
        next_index = copy.job.spec.resources.nodes + copy.attempt.nodes_added
        (holder,) = self._pool.places([self._pool.nodes[column].id], next_index)
        # Nodes with different names may still be one machine, as in a local cluster. We record
        # that, to warn users that the copy would not survive the loss of that machine.
        training_address = self._addresses.get(copy.active_nodes[0].node_id)
        shares_machine = self._addresses[holder.node_id] == training_address
        copy.site = replace(copy.site, holder=holder, obstacle=None, shares_machine=shares_machine)
        copy.attempt = replace(copy.attempt, nodes_added=copy.attempt.nodes_added + 1)

    def _choose_holder(self, copy: _CopyAssignment) -> int | CopyObstacle:
        """Return the array index of the best holder for a copy, or why no node can hold it.

        The best has the fewest copies, penalties included, and then the most memory available.
        """
        if copy.report is None or len(copy.active_nodes) != 1 or not self._pool.nodes:
            return CopyObstacle.NO_NODE
        pool = self._pool
        (training_node,) = copy.active_nodes
        requirements = node_requirements(copy.job.spec.resources)
        # Leave out the nodes that the coordinator cannot use, or where the project's jobs cannot
        # start.
        barred = copy.report.shunned.union(
            self._cluster.barred_nodes_by_project.get(copy.job.project, ())
        )
        # Labels may say where a job's data can go, but a copy needs no GPU of any type.
        labels_only = NodeRequirements(
            amounts=(), selector=NodeSelector(labels=requirements.selector.labels)
        )
        on_other_machine = self._machines != training_node.name
        allowed = (
            pool.nodes_with_capacity(labels_only, barred) & self._not_in_check & on_other_machine
        )
        if not allowed.any():
            return CopyObstacle.NO_NODE
        # On one of the job's spares, the copy may use the memory that the job has reserved.
        job_nodes = pool.mask(place.node_id for place in copy.attempt.nodes)
        reserved_for_job_gb = np.where(job_nodes, copy.attempt.memory_gb, 0.0)
        available_gb = np.minimum(self._spare_gb + reserved_for_job_gb, self._unused_gb)
        has_memory = available_gb + ROUNDING >= copy.site.memory_gb
        fitting = allowed & has_memory & (self._copy_counts < MOST_COPIES)
        if not fitting.any():
            return CopyObstacle.NO_MEMORY
        failed = fitting & pool.mask(copy.report.failed_holders)
        columns = np.flatnonzero(fitting & ~failed)
        # After several failed holders, the cause is probably the job's own, so try no more.
        if not len(columns) or failed.sum() >= MOST_FAILED:
            return CopyObstacle.FAILED
        # Prefer a holder in another rack, and one that could replace the job's node if that fails.
        can_take_over = job_nodes | pool.nodes_with_capacity(requirements)
        load = (
            self._copy_counts
            + np.where(self._racks == training_node.rack, SAME_RACK_PENALTY, 0)
            + np.where(can_take_over, 0, CANNOT_TAKE_OVER_PENALTY)
        )
        least_loaded = columns[load[columns] == load[columns].min()]
        return int(least_loaded[available_gb[least_loaded].argmax()])


def _add_copy_to_update(update: JobUpdate, copy: _CopyAssignment, now: float) -> JobUpdate:
    """Return the job's update with its changed copy site, and an event if users should know."""
    site = copy.site if copy.site.memory_gb else None  # a size of 0 means that it wants no copy
    job = replace(copy.job, turn=replace(copy.job.turn, copy=site))
    events = update.events
    text = _describe_change(copy)
    if text:
        reason = str(EventReason.NODES_CHANGING)
        events += (JobEvent(job.id, now, reason, text, attempt=copy.attempt.number),)
    return replace(update, job=job, attempt=copy.attempt, events=events, changed=True)


def _describe_change(copy: _CopyAssignment) -> str | None:
    """Return the event message for a change of the copy, or None if the change is routine.

    Two changes get a message: the copy has left its holder, or it gets one after a time without.
    A first search is routine even if it finds no holder, as in a cluster of one machine.
    """
    holder = copy.site.holder
    before = copy.job.copy_site
    # ``why_left`` is set only if the copy was withdrawn from its holder in this pass.
    if not copy.why_left:
        if holder and before and not before.holder:  # it has had to do without one
            return f"node {holder.label} gets a copy of the job's newest snapshot"
        return None
    if holder:
        return (
            f"{copy.why_left}, so the copy of the job's newest snapshot moves to node "
            f"{holder.label}"
        )
    if not copy.is_training:
        return (
            f"{copy.why_left}, so the job will need another node for the copy of its newest "
            "snapshot"
        )
    risk = "If the job's node fails now, it repeats all steps since its newest checkpoint"
    return (
        f"{copy.why_left}, so the copy of the job's newest snapshot has ended. {risk}. "
        f"{explain_missing_copy(copy.job, copy.site)}"
    )
