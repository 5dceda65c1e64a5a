"""PURE: decides which snapshots from lost attempts belong to the job's newest history.

A step number does not identify a state: after a rollback, the job trains the same steps again. So
each node reports its ``SnapshotLineage``. The newest one wins. A node that missed only that restart
keeps the steps up to the restored one. Any other node keeps nothing.
"""

from __future__ import annotations

from workers.contract.agent_messages import GenerationId, SnapshotLineage
from workers.policy.model.actions import DropSnapshots
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation


def list_lineages(seen: GroupObservation) -> list[SnapshotLineage]:
    return [agent.status.lineage for agent in seen.agents if agent.status and agent.status.lineage]


def has_inherited(group: Group, seen: GroupObservation) -> bool:
    """Return whether a node's snapshots are from an earlier attempt.

    Storage may then have a newer state, or the job's outcome.
    """
    return any(lineage.generation[0] < group.spec.attempt for lineage in list_lineages(seen))


def drop_stale_snapshots(group: Group, seen: GroupObservation) -> tuple[DropSnapshots, ...]:
    """Return the orders that must be done before the nodes' memory counts."""
    if not has_inherited(group, seen):
        return ()
    lineages = list_lineages(seen)
    newest = max(lineages, key=lambda lineage: lineage.generation)
    generations = sorted({lineage.generation for lineage in lineages})
    if newest.generation[0] < group.spec.attempt and newest.generation < _oldest_valid(group, seen):
        return tuple(DropSnapshots(stale, None) for stale in generations)
    parents = {lineage.parent for lineage in lineages if lineage.generation == newest.generation}
    return tuple(
        DropSnapshots(stale, newest if stale in parents else None) for stale in generations[:-1]
    )


def _oldest_valid(group: Group, seen: GroupObservation) -> GenerationId:
    """Return the first generation that no other has followed and no rollback has ended.

    It goes by what the server and storage know.
    """
    # Without the checkpoints that the job started from.
    checkpoints = [entry for entry in seen.catalog or () if f"/{group.spec.job_id}/" in entry.url]
    stored = [
        (entry.attempt, entry.generation + 1 if entry.abandoned else entry.generation)
        for entry in checkpoints
    ]
    after_rollbacks = [
        (rollback.attempt, rollback.generation + 1) for rollback in group.protection.rollbacks
    ]
    return max([group.spec.inherits or (0, 0), seen.after_rollbacks, *stored, *after_rollbacks])
