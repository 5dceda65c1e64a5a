"""PURE: decides which snapshots from lost attempts belong to the job's newest history.

A step number does not identify a state: after a rollback, the job trains the same steps again. So
each node reports its ``SnapshotLineage``. The newest one wins. A node that missed only that restart
keeps the steps up to the restored one. Any other node keeps nothing.

A lineage has the (attempt, generation) that made the node's snapshots, and the ``parent``
generation from which that one has restored.
"""

from __future__ import annotations

from workers.contract.agent_messages import GenerationId, SnapshotLineage
from workers.policy.model.actions import DropSnapshots
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation


def list_lineages(observation: GroupObservation) -> list[SnapshotLineage]:
    return [
        agent.status.lineage
        for agent in observation.agents
        if agent.status and agent.status.lineage
    ]


def has_inherited(group: Group, observation: GroupObservation) -> bool:
    """Return whether a node's snapshots are from an earlier attempt.

    Storage may then have a newer state, or the job's outcome.
    """
    generation_ids = (lineage.generation for lineage in list_lineages(observation))
    return any(attempt < group.spec.attempt for attempt, _ in generation_ids)


def drop_stale_snapshots(group: Group, observation: GroupObservation) -> tuple[DropSnapshots, ...]:
    """Return the orders that remove inherited snapshots which are not of the newest history.

    Snapshots are inherited if an earlier attempt has left them on the nodes. The snapshots in the
    nodes' memory can be trusted only once this function returns no orders.
    """
    if not has_inherited(group, observation):
        return ()
    lineages = list_lineages(observation)
    newest = max(lineages, key=lambda lineage: lineage.generation)
    generation_ids = sorted({lineage.generation for lineage in lineages})
    newest_attempt, _ = newest.generation
    is_inherited = newest_attempt < group.spec.attempt
    if is_inherited and newest.generation < _find_oldest_valid_generation(group, observation):
        # The job has moved on since even the newest snapshots, so all go.
        return tuple(DropSnapshots(stale, successor=None) for stale in generation_ids)
    # The newest generation is last in ``generation_ids``, and gets no order. Its parent keeps the
    # steps that the ``successor`` has restored. All others have no successor, and keep nothing.
    parents = {lineage.parent for lineage in lineages if lineage.generation == newest.generation}
    return tuple(
        DropSnapshots(stale, successor=newest if stale in parents else None)
        for stale in generation_ids[:-1]
    )


def _find_oldest_valid_generation(group: Group, observation: GroupObservation) -> GenerationId:
    """Return the first (attempt, generation) whose snapshots may still be the job's newest state.

    A generation is invalid once a later one has run, or once a rollback has ended it. The server
    and the storage each give lower bounds, and the highest bound counts.
    """
    # Leave out the checkpoints of another job from which this one has started.
    checkpoints = [
        entry for entry in observation.catalog or () if f"/{group.spec.job_id}/" in entry.url
    ]
    # A checkpoint shows that its generation has run. If it is abandoned, that generation is invalid
    # too.
    from_checkpoints = [
        (entry.attempt, entry.generation + 1 if entry.abandoned else entry.generation)
        for entry in checkpoints
    ]
    from_own_rollbacks = [
        (rollback.attempt, rollback.generation + 1) for rollback in group.protection.rollbacks
    ]
    return max(
        [
            # The oldest generation whose snapshots the server expects on the nodes.
            group.spec.inherits or (0, 0),
            # The first generation after the rollbacks that are marked in storage.
            observation.after_rollbacks,
            *from_checkpoints,
            *from_own_rollbacks,
        ]
    )
