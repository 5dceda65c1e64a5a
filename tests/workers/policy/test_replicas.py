"""What follows from the digests of replicas."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.replicas import Occasion, ReplicaDigest
from orchestrator.core.nodes.suspects import gives_strike
from tests.workers.make import GENERATION, NOW, group, look, rank, said, spec, status, with_memory
from workers.policy.checkpoint_actions import DifferenceNamed, NameDifference, SaveCheckpoint, SeparateReplicas, Unpin
from workers.policy.group import Decision, Observation, Stage
from workers.policy.locating import without_storage
from workers.policy.replica_state import Difference, Remedy, ReplicaState
from workers.policy.replicas import judge_digests, name_arrays
from workers.policy.restart import decide_group

BACK, SEPARATE = Remedy.ROLL_BACK, Remedy.SEPARATE


@pytest.mark.parametrize(
    ("values", "occasion", "may_repair", "expected"),
    [
        ("aaaa", Occasion.TRAINING, True, None),
        ("ab", Occasion.TRAINING, True, (BACK, None, "")),
        ("baa", Occasion.TRAINING, True, (BACK, 0, "")),
        ("aabb", Occasion.TRAINING, True, (BACK, None, "")),
        ("aabbaa", Occasion.TRAINING, True, (BACK, 2, "")),
        ("abacaa", Occasion.TRAINING, True, (BACK, None, "")),
        ("abc", Occasion.TRAINING, True, (SEPARATE, None, "Most ranks differ")),
        ("aab", Occasion.TRAINING, False, (SEPARATE, None, "They differ again after a restart")),
        ("aab", Occasion.FIRST_STEPS, True, (SEPARATE, None, "They differ from the first steps")),
        ("ab", Occasion.LOCAL_STEPS, True, (SEPARATE, None, "")),
        ("baa", Occasion.EDITED, True, (Remedy.SKIP_STEP, None, "")),
    ],
)
def test_the_remedy_and_the_blame(values: str, occasion: Occasion, may_repair: bool, expected: Any) -> None:
    digests = {ReplicaDigest(0, 40, ord(value), occasion): [r for r, each in enumerate(values) if each == value] for value in values}
    found = judge_digests(digests, 2, may_repair)
    assert (found and (found.remedy, found.outlier, found.why_script)) == expected


def test_digests_of_a_device_and_of_the_host_are_not_compared() -> None:
    assert judge_digests({ReplicaDigest(0, 40, 1): [0], ReplicaDigest(0, 40, 2, fingerprinted=4): [1]}, 1, True) is None


@pytest.mark.parametrize(
    ("theirs", "text"), [({"b": 1, "a": 0}, " in a"), ({"b": 0, "a": 0}, " in b and 1 more of 2 entries"), ({"b": 1}, " in a"), ({}, "")]
)
def test_the_first_array_is_named(theirs: dict[str, int], text: str) -> None:
    assert name_arrays({"b": 1, "a": 2}, theirs) == text


def pinned(values: str, step: int = 40, **fields: Any) -> Observation:
    digests = [ReplicaDigest(GENERATION, step, ord(value), **fields) for value in values]
    return look(*(status(n, rank(n), pinned={n: step}, replicas=((digest, (n,)),)) for n, digest in enumerate(digests)))


def decide_until_named(seen: Observation) -> Decision:
    incarnations = {agent.index: agent.status.incarnation for agent in seen.agents if agent.status}
    first = decide_group(group(Stage.TRAINING, training=True, given=spec(len(seen.agents)), incarnations=incarnations), seen, NOW)
    assert {type(action) for action in first.actions} - {SeparateReplicas} == {NameDifference}
    return decide_group(first.group, replace(seen, results=(DifferenceNamed(" in model/bias"),)), NOW)


def test_the_node_of_an_outlier_gets_a_strike_and_the_job_pays_nothing() -> None:
    decision = decide_until_named(pinned("aab"))
    (incident,) = decision.group.incidents
    assert (decision.reason, said(decision), decision.group.failures) == ("RollingBack", ["ReplicasDiffer", "Failure"], ())
    assert (incident.blamed_node, gives_strike(incident)) == (rank(2).node_id, True)


def test_replicas_of_a_faulty_script_are_saved_only_separately() -> None:
    decision = decide_until_named(pinned("abc"))
    assert (decision.actions, said(decision)) == ((Unpin((40,)), SeparateReplicas(GENERATION)), ["ReplicasDiffer"])
    assert SaveCheckpoint(GENERATION, 45) in decide_group(decision.group, pinned("def", 45, separate_from=42), NOW).actions


def test_local_steps_give_no_alarm() -> None:
    assert said(decide_until_named(pinned("ab", occasion=Occasion.LOCAL_STEPS))) == []


@pytest.mark.parametrize(
    ("remedy", "separate_from", "step"), [(BACK, None, None), (SEPARATE, 41, None), (SEPARATE, 40, 40), (Remedy.SKIP_STEP, None, 39)]
)
def test_no_restart_uses_snapshots_that_may_mix_replicas(remedy: Remedy, separate_from: int | None, step: int | None) -> None:
    state = ReplicaState(Difference(GENERATION, 40, (0, 1), remedy, separate_from=separate_from))
    found = without_storage(group(Stage.LOCATING, replicas=state), with_memory((39, 40), (39, 40)))
    assert (found and found.step) == step
