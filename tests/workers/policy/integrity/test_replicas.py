"""What follows from the digests of replicas."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.verification import ReplicaDigest
from orchestrator.nodes.rules.suspects import gives_strike
from tests.workers.make import (
    GENERATION,
    NOW,
    chosen_state,
    event_reasons,
    group,
    observe,
    observe_snapshots,
    rank,
    reason_of,
    spec,
    status,
    stored_snapshot,
)
from tests.workers.make import catalog_entry as stored
from workers.contract.protection import Rollback
from workers.policy.endings import SUCCESS
from workers.policy.integrity.replicas import judge_digests, name_arrays
from workers.policy.machine import decide_group
from workers.policy.model.actions import (
    DifferenceNamed,
    NameDifference,
    SaveCheckpoint,
)
from workers.policy.model.group import GroupDecision
from workers.policy.model.group_state import ReplicaDifference
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Restoring, Saving, Stopping, Training
from workers.policy.restore_plan import find_state_in_memory


@pytest.mark.parametrize(
    ("digest_by_rank", "outlier"), [("ab", None), ("baa", 0), ("aabb", None), ("aabbaa", 2), ("abacaa", None), ("abc", None)]
)
def test_only_a_minority_on_one_node_is_blamed(digest_by_rank: str, outlier: int | None) -> None:
    """Each letter is the digest of one rank. A node has two ranks."""
    digests = {ReplicaDigest(0, 40, ord(value)): [r for r, each in enumerate(digest_by_rank) if each == value] for value in digest_by_rank}
    assert judge_digests(digests, 2).outlier == outlier


def test_digests_of_a_device_and_of_the_host_are_not_compared() -> None:
    assert judge_digests({ReplicaDigest(0, 40, 1): [0], ReplicaDigest(0, 40, 2, fingerprinted=4): [1]}, 1) is None


@pytest.mark.parametrize(
    ("theirs", "text"), [({"b": 1, "a": 0}, " in a"), ({"b": 0, "a": 0}, " in b and 1 more of 2 entries"), ({"b": 1}, " in a"), ({}, "")]
)
def test_the_first_array_is_named(theirs: dict[str, int], text: str) -> None:
    assert name_arrays({"b": 1, "a": 2}, theirs) == text


def observe_pinned_digests(digest_by_rank: str, step: int = 40, **fields: Any) -> GroupObservation:
    """One training rank per node, with one letter as its digest."""
    digests = [ReplicaDigest(GENERATION, step, ord(value), **fields) for value in digest_by_rank]
    return observe(*(status(n, rank(n), pinned={n: step}, replicas=((digest, (n,)),)) for n, digest in enumerate(digests)))


def decide_until_named(seen: GroupObservation, *rollbacks: Rollback) -> GroupDecision:
    incarnations = {agent.index: agent.status.incarnation for agent in seen.agents if agent.status}
    before = group(Training(NOW - 10), has_progressed=True, given=spec(len(seen.agents)), incarnations=incarnations)
    first = decide_group(before.with_protection(rollbacks=rollbacks), seen, NOW)
    assert {type(action) for action in first.actions} == {NameDifference}
    return decide_group(first.group, replace(seen, task_results=(DifferenceNamed(" in model/bias"),)), NOW)


def test_the_node_of_an_outlier_gets_a_strike_and_the_job_pays_nothing() -> None:
    decision = decide_until_named(observe_pinned_digests("aab"))
    (incident,) = decision.group.history.incidents
    assert (decision.group.state, event_reasons(decision), decision.group.history.failures) == (
        Stopping(NOW),
        ["ReplicasDiffer", "Failure"],
        (),
    )
    assert (incident.blamed_node, gives_strike(incident)) == (rank(2).node_id, True)


@pytest.mark.parametrize(("earlier_step", "reason"), [(38, "NeedsAction"), (-900, "replicas_differ")], ids=["again", "long after"])
def test_a_difference_gets_one_rollback(earlier_step: int, reason: str) -> None:
    earlier = Rollback("replicas_differ", 1, GENERATION - 1, earlier_step - 1, earlier_step, is_done=True)
    assert reason_of(decide_until_named(observe_pinned_digests("aab"), earlier)) == reason


def test_no_restart_uses_snapshots_that_may_mix_replicas() -> None:
    before = group(Restoring(NOW - 10), replica_difference=ReplicaDifference(GENERATION, 40, (0, 1)))
    assert find_state_in_memory(before, observe_snapshots((39, 40), (39, 40))) is None


def observe_stopped_digests(digest_by_rank: str) -> GroupObservation:
    """All nodes hold step 40. One with "-" has no digest."""
    digests = [((ReplicaDigest(GENERATION, 40, ord(value)), (n,)),) * (value != "-") for n, value in enumerate(digest_by_rank)]
    return observe(
        *(status(n, own_snapshots=(stored_snapshot(n, 40),), replicas=each) for n, each in enumerate(digests)), catalog=(stored(30),)
    )


@pytest.mark.parametrize(("digest_by_rank", "step"), [("aa-", 40), ("abc", 30), ("ab-", 30)])
def test_digests_are_compared_before_a_restart(digest_by_rank: str, step: int) -> None:
    before = group(Restoring(NOW - 10), given=spec(3), incarnations={n: f"i{n}" for n in range(3)})
    assert (
        chosen_state(decide_group(before.with_generation(number=GENERATION), observe_stopped_digests(digest_by_rank), NOW).group).step
        == step
    )


@pytest.mark.parametrize(("digest_by_rank", "saves"), [("aa", True), ("ab", False)])
def test_digests_are_compared_before_a_final_checkpoint(digest_by_rank: str, saves: bool) -> None:
    actions = decide_group(group(Saving(NOW - 10, SUCCESS)), observe_stopped_digests(digest_by_rank), NOW).actions
    assert [type(action) for action in actions] == [SaveCheckpoint if saves else NameDifference]
