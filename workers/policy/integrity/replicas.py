"""PURE: compares the digests of the ranks' replicas, and decides what follows from a difference.

    digests differ -> its snapshots are barred -> NameDifference
        -> if it is an accident: roll back once
        -> if it is the script: SeparateReplicas, and train on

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
    difference = ReplicaDifference(
        first.generation, first.step, (min(usual), min(outliers)), ReplicaRemedy.SEPARATE
    )
    if DigestOccasion.EDITED in occasions:
        if first.separate_from is not None:
            return None
        return replace(difference, remedy=ReplicaRemedy.SKIP_STEP)
    if occasions == {DigestOccasion.LOCAL_STEPS}:
        return difference
    if DigestOccasion.FIRST_STEPS in occasions:
        return replace(difference, why_script="They differ from the first steps")
    if not may_repair or first.separate_from is not None:
        return replace(difference, why_script="They differ again after a restart")
    if len(others) > 1 and not has_majority:
        return replace(difference, why_script="Most ranks differ")
    # A restart from memory spreads an error over its node.
    is_one_node = len({rank // ranks_per_node for rank in outliers}) == 1
    return replace(
        difference,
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
        if not group.replicas.compares(step):
            continue
        per_node = group.spec.resources.processes_per_node
        difference = judge_digests(digests, per_node, _may_repair(group))
        if not difference:
            continue
        group = group.with_replicas(difference=replace(difference, found_at=now))
        # The ranks restart anyway.
        is_stopping = group.stage is CoordinatorState.STOPPING
        if difference.remedy is ReplicaRemedy.ROLL_BACK and is_stopping:
            group = abandon_states(group, FailureCause.REPLICAS_DIFFER, step - 1, step)
    difference = group.replicas.difference
    if difference is None:
        return group, ()
    if difference.separate_from is None and not difference.stage_is_unsaved:
        group = group.with_replicas(difference=_follow_separation(group, difference, by_step, now))
    task = NameDifference(difference.step, difference.ranks)
    if difference.evidence or task in seen.tasks:
        return group, ()
    return group, (task,)


def _collect_digests(
    group: Group, seen: GroupObservation, of_samples: bool = False
) -> Mapping[int, RanksByDigest]:
    by_step: dict[int, dict[ReplicaDigest, list[int]]] = defaultdict(dict)
    generation = _find_generation(group, seen)
    statuses = [agent.status for agent in list_state_holders(group, seen) if agent.status]
    for status in statuses:
        reported = status.replica_samples if of_samples else status.replicas
        for digest, ranks in reported:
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
    rollbacks = group.protection.rollbacks
    if rollbacks and generation <= rollbacks[-1].generation:
        return None
    return generation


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
    samples = _collect_digests(group, seen, of_samples=True)
    comparable = sorted(complete.items())
    for step, digests in sorted(by_step.items()) + sorted(samples.items()):
        if step not in complete and step > _stored_step(group):
            comparable.append((step, digests))
    return comparable


def _is_complete(group: Group, digests: RanksByDigest) -> bool:
    return sum(map(len, digests.values())) >= group.spec.world_size


def _has_separate(by_step: Mapping[int, RanksByDigest]) -> bool:
    return any(
        digest.separate_from is not None for digests in by_step.values() for digest in digests
    )


def is_uncompared(group: Group, seen: GroupObservation, step: int) -> bool:
    """Return whether a checkpoint stores replicas once, though not all ranks have digested them."""
    by_step = _collect_digests(group, seen)
    statuses = [agent.status for agent in list_state_holders(group, seen) if agent.status]
    is_unknown = (
        group.membership.needs_copy
        and group.spec.world_size > 1
        and not any(status.sketches for status in statuses)
    )
    # A holder has only the samples.
    has_digests = any(status.replicas or status.replica_samples for status in statuses)
    if not (is_unknown or has_digests) or group.stage is CoordinatorState.TRAINING:
        return False
    return not (_has_separate(by_step) or _is_complete(group, by_step.get(step, {})))


def note_uncompared(group: Group, seen: GroupObservation, restore: RestoreOrder) -> Group:
    """Remember whether ranks restore arrays of other ranks without a full comparison.

    No later digest could show that these differed.
    """
    stored = _stored_step(group)
    is_shared = restore.source is Source.PEER or group.spec.resources.processes_per_node > 1
    is_new = restore.source in (Source.MEMORY, Source.PEER) and restore.step > stored
    # A start that failed may have noted it.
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
    if group.replicas.blames_script:
        return False
    return not repaired or repaired[-1] <= _stored_step(group)


def _follow_separation(
    group: Group, difference: ReplicaDifference, by_step: Mapping[int, RanksByDigest], now: float
) -> ReplicaDifference:
    """Add the step from which all ranks save their whole replica.

    If they got the order just too late for their stage, note that instead.
    """
    oldest: dict[int, ReplicaDigest] = {}  # by rank
    for step in sorted(by_step, reverse=True):
        for digest, ranks in by_step[step].items():
            if digest.separate_from is not None:
                oldest.update(dict.fromkeys(ranks, digest))
    if len(oldest) < group.spec.world_size:
        return difference
    start = max(digest.stage_start for digest in oldest.values())
    is_near = start <= difference.step + NEAR_STEPS
    has_ended_soon = is_near or now < difference.found_at + SEPARATING_S
    if start >= difference.step and has_ended_soon and _may_repeat(group, difference):
        return replace(difference, stage_is_unsaved=True)
    return replace(
        difference, separate_from=max(digest.separate_from or 0 for digest in oldest.values())
    )


def name_arrays(ours: Mapping[str, int], theirs: Mapping[str, int]) -> str:
    """Say which arrays of two replicas differ. Empty if that is unknown."""
    paths = [path for path in {**ours, **theirs} if ours.get(path) != theirs.get(path)]
    if not (ours and theirs and paths):
        return ""
    if len(paths) == 1:
        return f" in {paths[0]}"
    return f" in {paths[0]} and {len(paths) - 1} more of {len(ours)} entries"


def _announce(group: Group, arrays: str, now: float) -> Group:
    difference = group.replicas.difference
    if difference is None or difference.evidence:
        return group
    usual, outlier = difference.ranks
    evidence = (
        f"at step {difference.step}, the replica of rank {outlier} differs from that of rank "
        f"{usual}{arrays}"
    )
    group = group.with_replicas(difference=replace(difference, evidence=evidence))
    if difference.remedy is ReplicaRemedy.SKIP_STEP:
        return group.with_event(
            now, EventReason.CHECKPOINT_FAILED, EDITED.format(step=difference.step)
        )
    if difference.remedy is ReplicaRemedy.ROLL_BACK:
        return group.with_event(
            now, EventReason.REPLICAS_DIFFER, f"{evidence}. {ACCIDENT}", difference.outlier
        )
    if group.replicas.blames_script or not difference.why_script:
        return group
    agreed = "a state from before they differed"
    if difference.separate_from != 0:  # otherwise an earlier attempt has kept that one
        group = keep_good_checkpoint(group, difference.step - 1)
        stored = _stored_step(group)
        agreed = f"the checkpoint of step {stored}, which KeepStep keeps" if stored else "the start"
    advice = SCRIPT.format(
        why=difference.why_script, command=" ".join(group.spec.command)[:100], agreed=agreed
    )
    group = group.with_replicas(blames_script=True)
    return group.with_event(now, EventReason.REPLICAS_DIFFER, f"{evidence}. {advice}")


def repair_replicas(group: Group, now: float) -> GroupDecision | None:
    """Roll all ranks back after an accident, or to get a final checkpoint. None: no need.

    The gradients of an accident have reached all ranks.
    """
    difference = group.replicas.difference
    if difference is None or difference.generation != group.generation.number:
        return None
    if difference.remedy is not ReplicaRemedy.ROLL_BACK and not _ends_unsaved(group, difference):
        return None
    if not difference.evidence:
        return GroupDecision(group, (), "NamingDifference", now + REPEAT_S)
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.REPLICAS_DIFFER,
        difference.outlier,
        difference.evidence,
        "replicas_differ",
        now,
    )
    if difference.remedy is ReplicaRemedy.SEPARATE:
        verdict = FailureVerdict(
            FailureClass.USER, FailureCause.REPLICAS_UNSAVED, None, UNSAVED, "replicas_unsaved", now
        )
    return roll_back(group, now, verdict, difference.step - 1, difference.step)


def _may_repeat(group: Group, difference: ReplicaDifference) -> bool:
    """Return whether a repeat would help. It has ``SeparateReplicas`` from its start."""
    was_separate = group.restore and group.restore.separates_replicas
    return difference.remedy is ReplicaRemedy.SEPARATE and not (group.spec.trial or was_separate)


def _ends_unsaved(group: Group, difference: ReplicaDifference) -> bool:
    """Return whether the script or a stage has finished too soon for ``SeparateReplicas``."""
    if not _may_repeat(group, difference):
        return False
    if difference.stage_is_unsaved:
        return True
    early = [
        rank
        for rank in group.ranks
        if rank.exit_code == 0 and (rank.step_at or 0.0) < difference.found_at + SEPARATING_S
    ]
    last_step = group.progress.best_step or 0
    return len(early) == group.spec.world_size and group.replicas.bars(last_step)


def separate_replicas(group: Group, seen: GroupObservation) -> tuple[SeparateReplicas, ...]:
    """Return the order for replicas that go on differing, until all nodes have it."""
    difference = group.replicas.difference
    if difference is None or difference.generation != group.generation.number:
        return ()
    if difference.remedy is not ReplicaRemedy.SEPARATE:
        return ()
    is_missing = any(agent.status and not agent.status.separates_replicas for agent in seen.agents)
    if is_missing and group.stage in (CoordinatorState.TRAINING, CoordinatorState.ENDING):
        return (SeparateReplicas(group.generation.number),)
    return ()
