"""PURE: compares the digests of the ranks' replicas, and decides what follows from a difference.

A replica is a rank's copy of the state that should be equal on all ranks, such as DDP's weights.
A checkpoint stores it only once.

    digests differ -> its snapshots are barred -> NameDifference
        -> the first time: roll back
        -> if they differ again: suspend the job

A rank publishes its digest before it pins a step. So a barred step is never saved, and each pinned
checkpoint has agreed.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.verification import ReplicaDigest
from workers.contract.messages import FailureClass, Outcome
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.integrity.rollback import (
    abandon_states,
    has_tried_rollback,
    roll_back,
    stop_without_saving,
)
from workers.policy.model.actions import DifferenceNamed, NameDifference
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, GroupDecision, Stop, wait
from workers.policy.model.group_state import GRANT_S, ReplicaDifference
from workers.policy.model.observation import (
    GroupObservation,
    list_responding_statuses,
    list_state_holders,
)
from workers.policy.model.states import Gathering, Stopping

RanksByDigest = Mapping[ReplicaDigest, list[int]]  # of one step, with their ranks
DIFFER_AGAIN = (
    "they differed before the last rollback too. "
    "Check {nodes}, and that the script calls the DDP wrapper, not the module inside it. "
    "If the replicas are meant to differ, as in local SGD, pass that module to `run.restore` "
    "instead of the wrapper, and retry the job"
)


def judge_digests(digests: RanksByDigest, ranks_per_node: int) -> ReplicaDifference | None:
    """Return how the replicas of one step differ. None if they agree, or cannot be compared."""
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
    # A restart from memory spreads an error over a node, so its outliers may have one cause.
    is_one_node = len({rank // ranks_per_node for rank in outliers}) == 1
    first = next(iter(digests))
    return ReplicaDifference(
        first.generation,
        first.step,
        (min(usual_ranks), min(outliers)),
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
        group = replace(group, replica_difference=None)
    for digests in _list_comparable(group, observation):
        if group.replica_difference is None:  # a known difference would only show again
            group = _compare_step(group, digests)
    difference = group.replica_difference
    if difference is None or difference.evidence:
        return group, ()
    task = NameDifference(difference.step, difference.ranks)
    return group, () if task in observation.tasks else (task,)


def _is_difference_over(group: Group) -> bool:
    """Return whether the known difference is reported, and a later generation has restored."""
    difference = group.replica_difference
    if difference is None or not difference.evidence:
        return False
    return any(rank.generation > difference.generation and rank.restored_at for rank in group.ranks)


def _compare_step(group: Group, digests: RanksByDigest) -> Group:
    difference = judge_digests(digests, group.spec.resources.processes_per_node)
    if difference is None:
        return group
    group = replace(group, replica_difference=difference)
    # If the ranks restart anyway, it is enough to keep them from restoring the bad state.
    will_restart = isinstance(group.state, Stopping | Gathering) and group.ending is None
    if will_restart:
        step = difference.step
        return abandon_states(group, FailureCause.REPLICAS_DIFFER, step - 1, bad_step=step)
    return group


def _list_comparable(group: Group, observation: GroupObservation) -> list[RanksByDigest]:
    """Return the digests of each step to compare now, oldest first.

    While ranks run, those are the steps that all of them have digested. Once they have stopped, no
    more digests come, so the others count too.
    """
    generation = group.generation.number
    rollbacks = group.protection.rollbacks
    if rollbacks and generation <= rollbacks[-1].generation:  # its state is abandoned
        return []
    by_step: dict[int, dict[ReplicaDigest, list[int]]] = defaultdict(dict)
    for agent in list_state_holders(group, observation):
        for digest, ranks in agent.status.replicas if agent.status else ():
            if digest.generation == generation:
                by_step[digest.step].setdefault(digest, []).extend(ranks)
    have_ranks_stopped = all(status.stopped for status in list_responding_statuses(observation))
    return [
        digests
        for _, digests in sorted(by_step.items())
        if have_ranks_stopped or sum(map(len, digests.values())) >= group.spec.world_size
    ]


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
    """Add the event about the difference, once. ``arrays`` is the phrase from ``name_arrays``."""
    difference = group.replica_difference
    if difference is None or difference.evidence:
        return group
    usual_rank, outlier_rank = difference.ranks
    evidence = (
        f"at step {difference.step}, the replica of rank {outlier_rank} differs from that of rank "
        f"{usual_rank}{arrays}"
    )
    group = replace(group, replica_difference=replace(difference, evidence=evidence))
    text = f"{evidence}. KeepStep gives up the steps since the last checkpoint"
    return group.with_event(now, EventReason.REPLICAS_DIFFER, text, difference.outlier)


def repair_replicas(group: Group, now: float) -> GroupDecision | Stop | None:
    """Roll back or suspend the job if its replicas differ. Otherwise return None.

    The outlier's gradients have reached all ranks, so all must go back.
    """
    difference = group.replica_difference
    if difference is None or difference.generation != group.generation.number:
        return None
    if not difference.evidence:  # wait for the names of the differing arrays
        return wait(group, now, "NamingDifference")
    verdict = FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.REPLICAS_DIFFER,
        difference.outlier,
        difference.evidence,
        "replicas_differ",
        now,
    )
    good_step = difference.step - 1
    if not has_tried_rollback(group, FailureCause.REPLICAS_DIFFER, difference.step):
        if difference.outlier is not None:  # let the server exchange its node before the restart
            group = group.with_history(not_before=now + GRANT_S)
        return roll_back(group, now, verdict, good_step, difference.step)
    why = DIFFER_AGAIN.format(nodes=_name_suspects(group, difference))
    group = abandon_states(group, verdict.cause, good_step, difference.step)
    return stop_without_saving(group, now, verdict, Outcome.STOPPED, Reason.NEEDS_ACTION, why)


def _name_suspects(group: Group, difference: ReplicaDifference) -> str:
    """Name the outlier's node, or else those of both ranks."""
    ranks = difference.ranks if difference.outlier is None else (difference.outlier,)
    per_node = group.spec.resources.processes_per_node
    labels = dict.fromkeys(group.spec.nodes[rank // per_node].label for rank in ranks)
    return " and ".join(f"node {label}" for label in labels)
