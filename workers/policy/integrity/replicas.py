"""PURE: compares the digests of the ranks' replicas, and decides what follows from a difference.

A replica is a rank's copy of the state that should be equal on all ranks, such as DDP's weights.
A checkpoint stores it only once. With separate replicas, each rank saves its own copy instead.

    digests differ -> its snapshots are barred -> NameDifference
        -> if it is an accident: roll back once
        -> if it is the script: SeparateReplicas, and train on

A rank publishes its digest before it pins a step. So a barred step is never saved, and each pinned
checkpoint has agreed. Ordinary snapshots are compared by samples, before a restart or a final
checkpoint uses them. Samples seldom show a flipped bit.

A difference is an accident if the replicas agreed before, so that a hardware error is the likely
cause. Its ``evidence`` is empty until the task NameDifference has found the differing arrays and
the user has been told. ``separate_from`` is the step from which replicas are saved separately. A
stage is one of several trainings in a job.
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
    list_state_holders,
)
from workers.policy.model.replica_state import ReplicaDifference, ReplicaRemedy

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
    """Return how the replicas of one step differ, and what to do about it.

    Returns None if they agree, or cannot be compared. Only a difference that looks like an accident
    gets a rollback, and only if ``may_repair``.
    """
    ranks_by_value: dict[int, list[int]] = defaultdict(list)
    for digest, ranks in digests.items():
        ranks_by_value[digest.value] += ranks
    # Digests compare only if they were computed in the same way, over the same arrays.
    are_comparable = len({digest.fingerprinted for digest in digests}) <= 1
    if len(ranks_by_value) == 1 or not are_comparable:
        return None
    largest_first = sorted(ranks_by_value.values(), key=lambda ranks: (-len(ranks), min(ranks)))
    usual_ranks, *other_sets = largest_first
    outliers = [rank for ranks in other_sets for rank in ranks]
    has_majority = len(usual_ranks) > len(outliers)
    first = next(iter(digests))
    are_separate = first.separate_from is not None
    occasions = {digest.occasion for digest in digests}
    # By default, blame the script and let each rank save its own copy. ``why_script`` will tell the
    # user why we blame it.
    difference = ReplicaDifference(
        first.generation, first.step, (min(usual_ranks), min(outliers)), ReplicaRemedy.SEPARATE
    )
    # The script has changed weights after the step. Only this step is affected, so it is not saved,
    # unless each rank saves its own copy anyway.
    if DigestOccasion.EDITED in occasions:
        return None if are_separate else replace(difference, remedy=ReplicaRemedy.SKIP_STEP)
    if occasions == {DigestOccasion.LOCAL_STEPS}:  # they differ on purpose, as in local SGD
        return difference
    if DigestOccasion.FIRST_STEPS in occasions:
        return replace(difference, why_script="They differ from the first steps")
    if not may_repair or are_separate:
        return replace(difference, why_script="They differ again after a restart")
    if len(other_sets) > 1 and not has_majority:
        return replace(difference, why_script="Most ranks differ")
    # It looks like an accident. Suspect a node only if all outliers are on it: a restart from
    # memory spreads an error over the ranks of a node, so several outliers may have one cause.
    is_one_node = len({rank // ranks_per_node for rank in outliers}) == 1
    return replace(
        difference,
        remedy=ReplicaRemedy.ROLL_BACK,
        outlier=min(outliers) if has_majority and is_one_node else None,
    )


def compare_replicas(
    group: Group, observation: GroupObservation, now: float
) -> tuple[Group, tuple[NameDifference, ...]]:
    """Compare the digests that the agents report, and record a difference in the group.

    Also returns the task that finds the differing arrays, if it must be started.
    """
    for result in observation.task_results:
        if isinstance(result, DifferenceNamed):
            group = _report_difference(group, result.arrays, now)
    if _is_difference_over(group):
        group = group.with_replicas(difference=None)
    by_step = _collect_digests(group, observation)
    for step, digests in _choose_comparable(group, observation, by_step):
        if group.replicas.should_compare(step):
            group = _compare_step(group, step, digests, now)
    difference = group.replicas.difference
    if difference is None:
        return group, ()
    # Check whether the ranks have begun to save their replicas separately.
    if difference.separate_from is None and not difference.stage_is_unsaved:
        group = group.with_replicas(difference=_follow_separation(group, difference, by_step, now))
    task = NameDifference(difference.step, difference.ranks)
    is_named = bool(difference.evidence)
    if is_named or task in observation.tasks:
        return group, ()
    return group, (task,)


def _is_difference_over(group: Group) -> bool:
    """Return whether the known difference is reported, and a later generation has restored."""
    difference = group.replicas.difference
    if difference is None or not difference.evidence:
        return False
    return any(rank.generation > difference.generation and rank.restored_at for rank in group.ranks)


def _compare_step(group: Group, step: int, digests: RanksByDigest, now: float) -> Group:
    """Record the difference between the digests of one step, if there is one."""
    ranks_per_node = group.spec.resources.processes_per_node
    difference = judge_digests(digests, ranks_per_node, _may_repair(group))
    if not difference:
        return group
    group = group.with_replicas(difference=replace(difference, found_at=now))
    # If the ranks restart anyway, it is enough to keep them from restoring the bad state.
    is_stopping = group.stage is CoordinatorState.STOPPING
    if difference.remedy is ReplicaRemedy.ROLL_BACK and is_stopping:
        return abandon_states(
            group, FailureCause.REPLICAS_DIFFER, good_step=step - 1, bad_step=step
        )
    return group


def _collect_digests(
    group: Group, observation: GroupObservation, of_samples: bool = False
) -> Mapping[int, RanksByDigest]:
    """Return by step the digests of the generation whose state the nodes hold.

    With ``of_samples``, these are the digests of small samples, which ordinary snapshots have too.
    """
    by_step: dict[int, dict[ReplicaDigest, list[int]]] = defaultdict(dict)
    generation = _find_held_generation(group)
    statuses = [agent.status for agent in list_state_holders(group, observation) if agent.status]
    for status in statuses:
        reported = status.replica_samples if of_samples else status.replicas
        for digest, ranks in reported:
            if digest.generation == generation:
                by_step[digest.step].setdefault(digest, []).extend(ranks)
    return by_step


def _find_held_generation(group: Group) -> int | None:
    """Return the generation whose state the nodes hold, or None if it is abandoned."""
    generation = group.generation.number
    # A rollback abandons the state of its generation, and of all earlier ones.
    rollbacks = group.protection.rollbacks
    if rollbacks and generation <= rollbacks[-1].generation:
        return None
    return generation


def _choose_comparable(
    group: Group, observation: GroupObservation, by_step: Mapping[int, RanksByDigest]
) -> list[tuple[int, RanksByDigest]]:
    """Return the steps to compare now, each with its digests.

    While ranks run, those are the steps that all of them have digested. Once they have stopped, no
    more digests come. Then unsaved steps count too if only some ranks, or only samples, cover them.
    """
    complete = {
        step: digests for step, digests in by_step.items() if _covers_all_ranks(group, digests)
    }
    comparable = sorted(complete.items())
    responding = (
        agent.status
        for agent in observation.agents
        if agent.status and agent.missing_since is None and not agent.node_lost
    )
    have_ranks_stopped = all(status.stopped or status.stuck_pids for status in responding)
    # Separate replicas cannot get mixed, so they need no further comparison.
    if _has_separate_replicas(by_step) or not have_ranks_stopped:
        return comparable
    samples = _collect_digests(group, observation, of_samples=True)
    for step, digests in sorted(by_step.items()) + sorted(samples.items()):
        if step not in complete and step > _stored_step(group):
            comparable.append((step, digests))
    return comparable


def _covers_all_ranks(group: Group, digests: RanksByDigest) -> bool:
    return sum(map(len, digests.values())) >= group.spec.world_size


def _has_separate_replicas(by_step: Mapping[int, RanksByDigest]) -> bool:
    """Return whether some rank has begun to save its whole replica in each snapshot."""
    return any(
        digest.separate_from is not None for digests in by_step.values() for digest in digests
    )


def is_uncompared(group: Group, observation: GroupObservation, step: int) -> bool:
    """Return whether the state of ``step`` uses one replica for all, without a full comparison.

    That happens only after the ranks have ended. While they train, each digests the step it pins.
    """
    by_step = _collect_digests(group, observation)
    statuses = [agent.status for agent in list_state_holders(group, observation) if agent.status]
    # Any digest shows that the job has replicas at all.
    has_digests = any(status.replicas or status.replica_samples for status in statuses)
    if not has_digests or group.stage is CoordinatorState.TRAINING:
        return False
    return not (_has_separate_replicas(by_step) or _covers_all_ranks(group, by_step.get(step, {})))


def note_uncompared(group: Group, observation: GroupObservation, restore: RestoreOrder) -> Group:
    """Remember whether ranks restore arrays of other ranks without a full comparison.

    That makes their replicas equal, so no later digest could show that they differed.

    ``uncompared_after`` is then the step of the newest checkpoint, after which a difference may be
    hidden. Otherwise it is None.
    """
    stored_step = _stored_step(group)
    # The ranks of a node each store only a part of the replica, and restore from all parts.
    mixes_ranks = restore.source is Source.PEER or group.spec.resources.processes_per_node > 1
    is_unsaved = restore.source in (Source.MEMORY, Source.PEER) and restore.step > stored_step
    # An earlier start of this recovery may have noted it, and then failed.
    was_noted = not group.generation.has_progressed and group.replicas.uncompared_after is not None
    may_hide_difference = is_unsaved and (
        was_noted or (mixes_ranks and is_uncompared(group, observation, restore.step))
    )
    return group.with_replicas(uncompared_after=stored_step if may_hide_difference else None)


def _stored_step(group: Group) -> int:
    """Return the step of the job's newest usable checkpoint, or 0."""
    return group.checkpoint_step or group.spec.committed_step


def _may_repair(group: Group) -> bool:
    """Return whether a rollback is worth trying for replicas that differ.

    It is not if the script is known to cause the difference. After an earlier rollback for a
    difference, it is worth trying only once a checkpoint has reached the step of that difference,
    which shows that the rollback worked.
    """
    repaired_steps = [
        rollback.bad_step
        for rollback in group.protection.rollbacks
        if rollback.cause == FailureCause.REPLICAS_DIFFER
    ]
    if group.replicas.blames_script:
        return False
    return not repaired_steps or repaired_steps[-1] <= _stored_step(group)


def _follow_separation(
    group: Group, difference: ReplicaDifference, by_step: Mapping[int, RanksByDigest], now: float
) -> ReplicaDifference:
    """Add to the difference the step from which all ranks save their whole replica, once they do.

    A job may run several trainings, or stages. If the ranks got the order just too late for the
    stage in which they differed, mark that stage as unsaved instead.
    """
    # Go from the newest step to the oldest, so that each rank ends up with its first separate
    # digest.
    oldest_separate: dict[int, ReplicaDigest] = {}  # by rank
    for step in sorted(by_step, reverse=True):
        for digest, ranks in by_step[step].items():
            if digest.separate_from is not None:
                oldest_separate.update(dict.fromkeys(ranks, digest))
    if len(oldest_separate) < group.spec.world_size:
        return difference
    stage_start = max(digest.stage_start for digest in oldest_separate.values())
    # If the first separate snapshots belong to a stage that began after the difference, the
    # differing stage was never saved. Marking it as unsaved makes the job repeat it. That helps
    # only if the stage ended too soon for the order SeparateReplicas to take effect.
    is_later_stage = stage_start >= difference.step
    has_ended_soon = (
        stage_start <= difference.step + NEAR_STEPS or now < difference.found_at + SEPARATING_S
    )
    if is_later_stage and has_ended_soon and _may_repeat(group, difference):
        return replace(difference, stage_is_unsaved=True)
    separate_from = max(digest.separate_from or 0 for digest in oldest_separate.values())
    return replace(difference, separate_from=separate_from)


def name_arrays(ours: Mapping[str, int], theirs: Mapping[str, int]) -> str:
    """Return a phrase such as " in model/weight" that names the arrays in which replicas differ.

    The arguments are the two replicas' digests, by path. The phrase is empty if that is unknown.
    """
    paths = [path for path in {**ours, **theirs} if ours.get(path) != theirs.get(path)]
    if not (ours and theirs and paths):
        return ""
    if len(paths) == 1:
        return f" in {paths[0]}"
    return f" in {paths[0]} and {len(paths) - 1} more of {len(ours)} entries"


def _report_difference(group: Group, arrays: str, now: float) -> Group:
    """Tell the user about the difference, once. ``arrays`` is the phrase from ``name_arrays``.

    The event depends on the remedy: the step is skipped, the job rolls back after an accident, or
    the script is to blame. In the last case, retention keeps the last checkpoint from before.
    """
    difference = group.replicas.difference
    if difference is None or difference.evidence:
        return group
    usual_rank, outlier_rank = difference.ranks
    evidence = (
        f"at step {difference.step}, the replica of rank {outlier_rank} differs from that of rank "
        f"{usual_rank}{arrays}"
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
    # Stay silent if the user was told before, or if the replicas differ on purpose.
    if group.replicas.blames_script or not difference.why_script:
        return group
    last_good_state = "a state from before they differed"
    # Keep the last checkpoint from before the difference. If the replicas were saved separately
    # from the start (step 0), an earlier attempt has kept that checkpoint already.
    if difference.separate_from != 0:
        group = keep_good_checkpoint(group, difference.step - 1)
        stored_step = _stored_step(group)
        last_good_state = (
            f"the checkpoint of step {stored_step}, which KeepStep keeps"
            if stored_step
            else "the start"
        )
    advice = SCRIPT.format(
        why=difference.why_script,
        command=" ".join(group.spec.command)[:100],
        agreed=last_good_state,
    )
    group = group.with_replicas(blames_script=True)
    return group.with_event(now, EventReason.REPLICAS_DIFFER, f"{evidence}. {advice}")


def repair_replicas(group: Group, now: float) -> GroupDecision | None:
    """Roll all ranks back if their replicas differ and that calls for it. Otherwise return None.

    There are two cases. After an accident (the remedy ROLL_BACK), the wrong gradients have reached
    all ranks, so all must go back. With the remedy SEPARATE, training normally just goes on. But if
    the script finishes before the ranks save their own copies, its last steps have no usable
    snapshot. It then repeats them, with separate replicas from the start.
    """
    difference = group.replicas.difference
    if difference is None or difference.generation != group.generation.number:
        return None
    if difference.remedy is not ReplicaRemedy.ROLL_BACK and not _ends_unsaved(group, difference):
        return None
    if not difference.evidence:  # wait for the names of the differing arrays
        return GroupDecision(group, (), "NamingDifference", now + REPEAT_S)
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.REPLICAS_DIFFER,
        difference.outlier,
        difference.evidence,
        "replicas_differ",
        now,
    )
    # The verdict above is for an accident. In the second case, the script is the cause.
    if difference.remedy is ReplicaRemedy.SEPARATE:
        verdict = FailureVerdict(
            FailureClass.USER, FailureCause.REPLICAS_UNSAVED, None, UNSAVED, "replicas_unsaved", now
        )
    return roll_back(group, now, verdict, good_step=difference.step - 1, bad_step=difference.step)


def _may_repeat(group: Group, difference: ReplicaDifference) -> bool:
    """Return whether repeating steps would help to save replicas that differ.

    A repeat has separate replicas from its start, so it is useless if this generation had that too.
    """
    # A trial of a study is never repeated for this.
    was_separate = group.restore and group.restore.separates_replicas
    return difference.remedy is ReplicaRemedy.SEPARATE and not (group.spec.trial or was_separate)


def _ends_unsaved(group: Group, difference: ReplicaDifference) -> bool:
    """Return whether the script or a stage has finished too soon for ``SeparateReplicas``.

    The script has done so if all ranks have succeeded within SEPARATING_S of the difference, and
    their last step is still barred.
    """
    if not _may_repeat(group, difference):
        return False
    if difference.stage_is_unsaved:
        return True
    finished_early = [
        rank
        for rank in group.ranks
        if rank.exit_code == 0 and (rank.step_at or 0.0) < difference.found_at + SEPARATING_S
    ]
    last_step = group.progress.best_step or 0
    return len(finished_early) == group.spec.world_size and group.replicas.forbids_step(last_step)


def separate_replicas(group: Group, observation: GroupObservation) -> tuple[SeparateReplicas, ...]:
    """Return the order that makes each rank save its whole replica, while a node still lacks it."""
    difference = group.replicas.difference
    if difference is None or difference.generation != group.generation.number:
        return ()
    if difference.remedy is not ReplicaRemedy.SEPARATE:
        return ()
    is_missing = any(
        agent.status and not agent.status.separates_replicas for agent in observation.agents
    )
    if is_missing and group.stage in (CoordinatorState.TRAINING, CoordinatorState.ENDING):
        return (SeparateReplicas(group.generation.number),)
    return ()
