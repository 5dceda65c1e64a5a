"""PURE: compares the digests of the ranks' replicas, and decides what follows from a difference.

    digests differ -> its snapshots are barred -> NameDifference
        |-> an accident: roll back once
        `-> the script: SeparateReplicas, and train on

A rank publishes its digest before it pins a step. So a barred step is never saved, and each pinned
checkpoint has agreed. Ordinary snapshots are compared by samples, before a restart or a final
checkpoint uses them. Samples seldom show a flipped bit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.replicas import DigestOccasion, ReplicaDigest
from keepstep.protocol.report import Source
from keepstep.reasons import EventReason
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FailureClass
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.integrity.rollback import (
    NEAR_STEPS,
    abandon_states,
    keep_good_checkpoint,
    roll_back,
)
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import (
    DifferenceNamed,
    NameDifference,
    SeparateReplicas,
)
from workers.policy.model.group import REPEAT_S, CoordinatorState, Group, GroupDecision
from workers.policy.model.observation import (
    GroupObservation,
    are_all_ranks_stopped,
    list_state_holders,
)
from workers.policy.model.replica_state import ReplicaDifference, ReplicaRemedy
from workers.policy.snapshots.inheritance import drop_stale_snapshots, has_inherited, list_lineages

RanksByDigest = Mapping[ReplicaDigest, list[int]]  # of one step, with their ranks
ACCIDENT = (
    "They agreed before, so the hardware may have made an error. "
    "KeepStep repeats the steps since the last checkpoint"
)
SCRIPT = (
    "{why}, so `{command}` probably trains another model on each rank. "
    "Training goes on, and KeepStep saves each rank's own copy from now on. "
    "Check that all ranks exchange gradients and make the same update: call the DDP wrapper, "
    "not the module inside it. Then train again from {agreed}"
)
EDITED = (
    "step {step} is not saved, because the script changed the weights of only some ranks after "
    "it. Change them on all ranks"
)
UNSAVED = (
    "a training ended before its differing replicas were saved, "
    "so KeepStep repeats the steps since the last checkpoint to save them"
)
UNCOMPARED = (
    ". Its replicas were not compared in full, because the ranks had ended. "
    "If you doubt it, use an earlier checkpoint"
)
# Ranks that train on for this long without separate snapshots cannot take them, as for lack of
# memory.
SEPARATING_S = 60.0


def judge_digests(
    digests: RanksByDigest, ranks_per_node: int, may_repair: bool
) -> ReplicaDifference | None:
    """Return how the replicas of one step differ. None if they agree, or cannot be compared."""
    by_value: dict[int, list[int]] = defaultdict(list)
    for digest, ranks in digests.items():
        by_value[digest.value] += ranks
    if len(by_value) == 1 or len({digest.fingerprinted for digest in digests}) > 1:
        return None
    usual, *others = sorted(by_value.values(), key=lambda ranks: (-len(ranks), min(ranks)))
    outliers = [rank for ranks in others for rank in ranks]
    has_majority = len(usual) > len(outliers)
    first = next(iter(digests))
    occasions = {digest.occasion for digest in digests}
    found = ReplicaDifference(
        first.generation, first.step, (min(usual), min(outliers)), ReplicaRemedy.SEPARATE
    )
    if DigestOccasion.EDITED in occasions:
        return (
            replace(found, remedy=ReplicaRemedy.SKIP_STEP) if first.separate_from is None else None
        )
    if occasions == {DigestOccasion.LOCAL_STEPS}:
        return found
    if DigestOccasion.FIRST_STEPS in occasions:
        return replace(found, why_script="They differ from the first steps")
    if not may_repair or first.separate_from is not None:
        return replace(found, why_script="They differ again after a restart")
    if len(others) > 1 and not has_majority:
        return replace(found, why_script="Most ranks differ")
    # A restart from memory spreads an error over its node.
    is_one_node = len({rank // ranks_per_node for rank in outliers}) == 1
    return replace(
        found,
        remedy=ReplicaRemedy.ROLL_BACK,
        outlier=min(outliers) if has_majority and is_one_node else None,
    )


def compare_replicas(
    group: Group, seen: GroupObservation, now: float
) -> tuple[Group, tuple[NameDifference, ...]]:
    """Follow the digests that the agents report. Return also the task to start."""
    for result in seen.results:
        if isinstance(result, DifferenceNamed):
            group = _announce(group, result.arrays, now)
    known = group.replicas.difference
    if (
        known
        and known.evidence
        and any(rank.generation > known.generation and rank.restored_at for rank in group.ranks)
    ):
        group = group.with_replicas(difference=None)
    by_step = _collect_digests(group, seen)
    for step, digests in _choose_comparable(group, seen, by_step):
        if group.replicas.compares(step) and (
            found := judge_digests(
                digests, group.spec.resources.processes_per_node, _may_repair(group)
            )
        ):
            group = group.with_replicas(difference=replace(found, found_at=now))
            # The ranks restart anyway.
            if found.remedy is ReplicaRemedy.ROLL_BACK and group.stage is CoordinatorState.STOPPING:
                group = abandon_states(group, FailureCause.REPLICAS_DIFFER, step - 1, step)
    found = group.replicas.difference
    if found is None:
        return group, ()
    if found.separate_from is None and not found.stage_is_unsaved:
        group = group.with_replicas(difference=_follow_separation(group, found, by_step, now))
    task = NameDifference(found.step, found.ranks)
    return group, () if found.evidence or task in seen.tasks else (task,)


def _collect_digests(
    group: Group, seen: GroupObservation, of_samples: bool = False
) -> Mapping[int, RanksByDigest]:
    by_step: dict[int, dict[ReplicaDigest, list[int]]] = defaultdict(dict)
    generation = _find_generation(group, seen)
    for status in (agent.status for agent in list_state_holders(group, seen) if agent.status):
        for digest, ranks in status.replica_samples if of_samples else status.replicas:
            if digest.generation == generation:
                by_step[digest.step].setdefault(digest, []).extend(ranks)
    return by_step


def _find_generation(group: Group, seen: GroupObservation) -> int | None:
    """Return the generation whose state the nodes hold, maybe of a lost attempt.

    None if it is unknown or abandoned.
    """
    generation = group.generation.number
    if group.restore is None and has_inherited(group, seen):
        if not are_all_ranks_stopped(seen) or drop_stale_snapshots(group, seen):
            return None
        _, generation = max(lineage.generation for lineage in list_lineages(seen))
    return (
        None
        if any(generation <= rollback.generation for rollback in group.protection.rollbacks[-1:])
        else generation
    )


def _choose_comparable(
    group: Group, seen: GroupObservation, by_step: Mapping[int, RanksByDigest]
) -> list[tuple[int, RanksByDigest]]:
    """Return the steps that all ranks have digested.

    After the ranks have stopped, nothing more comes, so parts and samples count too.
    """
    complete = {step: digests for step, digests in by_step.items() if _is_complete(group, digests)}
    present = (
        agent.status
        for agent in seen.agents
        if agent.status and agent.missing_since is None and not agent.node_lost
    )
    if _has_separate(by_step) or not all(status.stopped or status.stuck for status in present):
        return sorted(complete.items())
    others = (
        *sorted(by_step.items()),
        *sorted(_collect_digests(group, seen, of_samples=True).items()),
    )
    return sorted(complete.items()) + [
        (step, digests)
        for step, digests in others
        if step not in complete and step > _stored_step(group)
    ]


def _is_complete(group: Group, digests: RanksByDigest) -> bool:
    return sum(map(len, digests.values())) >= group.spec.world_size


def _has_separate(by_step: Mapping[int, RanksByDigest]) -> bool:
    return any(
        digest.separate_from is not None for digests in by_step.values() for digest in digests
    )


def is_uncompared(group: Group, seen: GroupObservation, step: int) -> bool:
    """Return whether a checkpoint stores replicas once, although not all ranks have
    digested them.
    """
    by_step = _collect_digests(group, seen)
    statuses = [agent.status for agent in list_state_holders(group, seen) if agent.status]
    is_unknown = (
        group.membership.needs_copy
        and group.spec.world_size > 1
        and not any(status.sketches for status in statuses)
    )
    # A holder has only the samples.
    has_replicas = is_unknown or any(
        status.replicas or status.replica_samples for status in statuses
    )
    return (
        has_replicas
        and group.stage is not CoordinatorState.TRAINING
        and not (_has_separate(by_step) or _is_complete(group, by_step.get(step, {})))
    )


def note_uncompared(group: Group, seen: GroupObservation, restore: RestoreOrder) -> Group:
    """Remember whether ranks restore arrays of other ranks without a full comparison.

    No later digest could show that these differed.
    """
    stored = _stored_step(group)
    is_shared = restore.source is Source.PEER or group.spec.resources.processes_per_node > 1
    is_new = restore.source in (Source.MEMORY, Source.PEER) and restore.step > stored
    # By a start that failed.
    was_noted = not group.generation.training and group.replicas.uncompared_after is not None
    may_hide = is_new and (was_noted or (is_shared and is_uncompared(group, seen, restore.step)))
    return group.with_replicas(uncompared_after=stored if may_hide else None)


def _stored_step(group: Group) -> int:
    return group.checkpoint_step or group.spec.committed_step


def _may_repair(group: Group) -> bool:
    """Return whether a checkpoint has shown that the last repair worked."""
    repaired = [
        rollback.bad_step
        for rollback in group.protection.rollbacks
        if rollback.cause == FailureCause.REPLICAS_DIFFER
    ]
    return not group.replicas.blames_script and all(
        step <= _stored_step(group) for step in repaired[-1:]
    )


def _follow_separation(
    group: Group, found: ReplicaDifference, by_step: Mapping[int, RanksByDigest], now: float
) -> ReplicaDifference:
    """Add the step from which all ranks save their whole replica, or that they got the order just
    too late for their stage.
    """
    pairs = (pair for step in sorted(by_step, reverse=True) for pair in by_step[step].items())
    oldest = {
        rank: digest
        for digest, ranks in pairs
        if digest.separate_from is not None
        for rank in ranks
    }
    if len(oldest) < group.spec.world_size:
        return found
    start = max(digest.stage_start for digest in oldest.values())
    has_ended_soon = start <= found.step + NEAR_STEPS or now < found.found_at + SEPARATING_S
    if start >= found.step and has_ended_soon and _may_repeat(group, found):
        return replace(found, stage_is_unsaved=True)
    return replace(
        found, separate_from=max(digest.separate_from or 0 for digest in oldest.values())
    )


def name_arrays(ours: Mapping[str, int], theirs: Mapping[str, int]) -> str:
    """Say which arrays of two replicas differ. Empty if that is unknown."""
    paths = [path for path in {**ours, **theirs} if ours.get(path) != theirs.get(path)]
    if not (ours and theirs and paths):
        return ""
    return f" in {paths[0]}" + (
        f" and {len(paths) - 1} more of {len(ours)} entries" if len(paths) > 1 else ""
    )


def _announce(group: Group, arrays: str, now: float) -> Group:
    found = group.replicas.difference
    if found is None or found.evidence:
        return group
    evidence = (
        f"at step {found.step}, the replica of rank {found.ranks[1]} differs from that of rank "
        f"{found.ranks[0]}{arrays}"
    )
    group = group.with_replicas(difference=replace(found, evidence=evidence))
    if found.remedy is ReplicaRemedy.SKIP_STEP:
        return group.with_event(now, EventReason.CHECKPOINT_FAILED, EDITED.format(step=found.step))
    if found.remedy is ReplicaRemedy.ROLL_BACK:
        return group.with_event(
            now, EventReason.REPLICAS_DIFFER, f"{evidence}. {ACCIDENT}", found.outlier
        )
    if group.replicas.blames_script or not found.why_script:
        return group
    agreed = "a state from before they differed"
    if found.separate_from != 0:  # otherwise an earlier attempt has kept that one
        group = keep_good_checkpoint(group, found.step - 1)
        agreed = (
            f"the checkpoint of step {_stored_step(group)}, which KeepStep keeps"
            if _stored_step(group)
            else "the start"
        )
    advice = SCRIPT.format(
        why=found.why_script, command=" ".join(group.spec.command)[:100], agreed=agreed
    )
    return group.with_replicas(blames_script=True).with_event(
        now, EventReason.REPLICAS_DIFFER, f"{evidence}. {advice}"
    )


def repair_replicas(group: Group, now: float) -> GroupDecision | None:
    """Roll all ranks back after an accident, whose gradients have reached them all, or to get a
    final checkpoint.

    None: no need.
    """
    found = group.replicas.difference
    if (
        found is None
        or found.generation != group.generation.number
        or not (found.remedy is ReplicaRemedy.ROLL_BACK or _ends_unsaved(group, found))
    ):
        return None
    if not found.evidence:
        return GroupDecision(group, (), "NamingDifference", now + REPEAT_S)
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.REPLICAS_DIFFER,
        found.outlier,
        found.evidence,
        "replicas_differ",
        now,
    )
    if found.remedy is ReplicaRemedy.SEPARATE:
        verdict = FailureVerdict(
            FailureClass.USER, FailureCause.REPLICAS_UNSAVED, None, UNSAVED, "replicas_unsaved", now
        )
    return roll_back(group, now, verdict, found.step - 1, found.step)


def _may_repeat(group: Group, found: ReplicaDifference) -> bool:
    """Return whether a repeat would help. It has ``SeparateReplicas`` from its start."""
    return found.remedy is ReplicaRemedy.SEPARATE and not (
        group.spec.trial or (group.restore and group.restore.separates_replicas)
    )


def _ends_unsaved(group: Group, found: ReplicaDifference) -> bool:
    """Return whether the script or a stage has finished too soon for ``SeparateReplicas``."""
    if not _may_repeat(group, found):
        return False
    early = [
        rank
        for rank in group.ranks
        if rank.exit_code == 0 and (rank.step_at or 0.0) < found.found_at + SEPARATING_S
    ]
    return found.stage_is_unsaved or (
        len(early) == group.spec.world_size and group.replicas.bars(group.progress.best_step or 0)
    )


def separate_replicas(group: Group, seen: GroupObservation) -> tuple[SeparateReplicas, ...]:
    """Return the order for replicas that go on differing, until all nodes have it."""
    found = group.replicas.difference
    if found is None or (found.remedy, found.generation) != (
        ReplicaRemedy.SEPARATE,
        group.generation.number,
    ):
        return ()
    is_missing = any(agent.status and not agent.status.separates_replicas for agent in seen.agents)
    return (
        (SeparateReplicas(group.generation.number),)
        if is_missing and group.stage in (CoordinatorState.TRAINING, CoordinatorState.ENDING)
        else ()
    )
