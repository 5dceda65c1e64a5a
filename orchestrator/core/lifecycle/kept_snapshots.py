"""Decides how long nodes keep the snapshots of a lost attempt.

PURE. ``snapshot_affinity`` brings the job back to them. Invariant: they stay until the job has
trained again, has ended, or has left them unused for KEEP_S. If a removal then fails or misses a
node, the search for orphans repeats it.

Snapshots are training state in the nodes' shared memory. A job's site, ``job.turn.site``, names the
nodes and the generation (one start of all ranks) that last trained with them. A site is kept once
``waits_since`` is set: its attempt is over, and the snapshots wait for the next one. An ``update``
is the decision about one job.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepstep.reasons import EventReason, Reason
from orchestrator.core.actions import JobUpdate, RemoveGroup
from orchestrator.core.lifecycle.inactive_jobs import describe_resume_point
from orchestrator.core.model.claims import SnapshotSite
from orchestrator.core.model.entities import Attempt, Job, JobEvent, Node, NodeState
from orchestrator.core.model.states import AttemptState, DesiredJobState
from orchestrator.core.nodes.former_names import update_names
from workers.contract.messages import Outcome

KEEP_S = 24 * 3600.0
# The ranks may have trained on after their last report.
UNSEEN_ENDS = (Reason.GROUP_LOST, Reason.NODE_LOST)


def update_snapshot_site(update: JobUpdate, nodes: Sequence[Node] | None, now: float) -> JobUpdate:
    """Add to a decision where the job's snapshots are, and whether they stay.

    While the site is kept, the decision's removals leave the snapshots alone. When it is no longer
    kept, new removals free them. ``nodes``: None if Ray did not answer.
    """
    job = update.job
    attempt = update.attempt
    old_site = update.job.turn.site
    if attempt is None:
        return update
    site = _next_site(job, attempt, now)
    if site and site.is_kept and attempt.state is AttemptState.ENDED and nodes is not None:
        # The job waits without an attempt. Follow a renamed node, then check the wait's time limit.
        site = replace(site, nodes=update_names(site.nodes, nodes))
        site = _update_waiting_site(site, nodes, now)
        if site is None:  # the snapshots have expired
            job = replace(job, turn=replace(job.turn, site=None))
            text = (
                f"the job has not run for {KEEP_S / 3600:g} h, "
                f"so KeepStep freed its snapshots for other jobs; {describe_resume_point(job)}"
            )
            event = JobEvent(job.id, now, EventReason.STATE_UNUSABLE, text, attempt=attempt.number)
            update = replace(update, events=(*update.events, event))
    if site != old_site:
        update = replace(update, job=replace(job, turn=replace(job.turn, site=site)), changed=True)
    if site and site.is_kept:
        actions = tuple(
            keep_needed_snapshots(action, update.job) if isinstance(action, RemoveGroup) else action
            for action in update.actions
        )
        return replace(update, actions=actions)
    if old_site and old_site.is_kept:
        removals = _plan_snapshot_removals(job, attempt, old_site)
        return replace(update, actions=(*update.actions, *removals))
    return update


def _plan_snapshot_removals(job: Job, attempt: Attempt, site: SnapshotSite) -> list[RemoveGroup]:
    """Return the actions that free the snapshots of ``site``, which the job no longer needs."""
    last_ended = attempt.number if attempt.state is AttemptState.ENDED else attempt.number - 1
    # The site's own attempt has not ended, so it is too early to remove its group.
    if site.attempt > last_ended:
        return []
    # Snapshots can be left with the site's own attempt, and with the last one that has ended. The
    # attempts between these two have passed theirs on.
    return [RemoveGroup(job.id, number) for number in sorted({site.attempt, last_ended})]


def keep_needed_snapshots(removal: RemoveGroup, job: Job | None) -> RemoveGroup:
    """Make a removal leave the snapshots that the job may still need."""
    if job is None or job.turn.kept_site is None:
        return removal
    # Attempts pass snapshots on, so any attempt from the site's to the current one may hold them.
    return replace(
        removal, keep_snapshots=job.turn.kept_site.attempt <= removal.attempt <= job.attempt
    )


def _next_site(job: Job, attempt: Attempt, now: float) -> SnapshotSite | None:
    """Return where the job's snapshots are in this state of its attempt; None if none are of use.

    When an attempt is removed, they stay only if they may have steps that no checkpoint has.
    """
    site = job.turn.site
    if attempt.state is AttemptState.ACTIVE:
        return _training_site(attempt, site) or site
    if attempt.state is AttemptState.ENDED:
        return None if job.state.final else site
    if attempt.state is not AttemptState.REMOVING or site is None:
        return site
    has_final_outcome = attempt.outcome in (Outcome.SUCCEEDED, Outcome.FAILED)
    if job.desired is DesiredJobState.CANCEL or has_final_outcome:
        return None
    # The attempt lacked shared memory for its checkpoint, and kept snapshots would go on taking it.
    if attempt.reason == Reason.NO_ROOM_FOR_CHECKPOINT:
        return None
    if site.is_kept or _is_lost_unsaved(job, attempt):
        # Setting ``waits_since`` marks the site as kept. ``ready_nodes`` is the most ready nodes
        # that the cluster has had during a wait, so its count starts over.
        return replace(site, waits_since=site.waits_since or now, ready_nodes=0)
    return None


def _training_site(attempt: Attempt, known: SnapshotSite | None) -> SnapshotSite | None:
    """Return the site of a new generation, once all its ranks have restored and made a step.

    None until then, and also if that generation is ``known`` already.
    """
    if known and (known.attempt, known.generation) == (attempt.number, attempt.generation):
        return None
    ranks = sorted(attempt.ranks, key=lambda rank: rank.rank)
    if not ranks or any(rank.generation != attempt.generation for rank in ranks):
        return None
    # A rank that serves, such as a parameter server, neither restores nor makes steps.
    if not all(rank.serves or (rank.restored_at and rank.first_step_at) for rank in ranks):
        return None
    names = {place.index: place.name for place in attempt.nodes}
    active_nodes = dict.fromkeys(rank.node_index for rank in ranks)
    active_names = tuple(names.get(index, "") for index in active_nodes)
    return SnapshotSite(attempt.number, attempt.generation, active_names)


def _is_lost_unsaved(job: Job, attempt: Attempt) -> bool:
    """Return whether an attempt may have been lost with steps that no checkpoint has."""
    if attempt.outcome is None:  # it was removed before it reported an outcome
        return True
    has_unsaved_steps = (job.best_step or 0) > (job.stored_step or 0)
    return attempt.outcome is Outcome.LOST and (has_unsaved_steps or attempt.reason in UNSEEN_ENDS)


def _update_waiting_site(
    site: SnapshotSite, nodes: Sequence[Node], now: float
) -> SnapshotSite | None:
    """Return the site of a job that has no attempt now, or None if its snapshots have expired.

    The wait begins again with each node that comes back. Snapshots expire only if a node that keeps
    some is ready, so that they take memory from other jobs.
    """
    ready = [node.name for node in nodes if node.state is NodeState.READY]
    # ``ready_nodes`` is the most that the cluster has had during this wait.
    if len(ready) > site.ready_nodes:
        return replace(site, waits_since=now, ready_nodes=len(ready))
    is_in_the_way = not set(site.nodes).isdisjoint(ready)
    waited_s = now - (site.waits_since or now)
    return None if is_in_the_way and waited_s > KEEP_S else site
