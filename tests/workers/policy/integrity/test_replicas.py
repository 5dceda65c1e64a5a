"""What follows from the digests of replicas."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.replicas import DigestOccasion, ReplicaDigest
from keepstep.protocol.report import Source
from orchestrator.core.nodes.suspects import gives_strike
from tests.workers.make import GENERATION, MEMORY_40, NOW, committed, ended, group, held, look, rank, said, spec, status, with_memory
from tests.workers.make import found as stored
from workers.policy.integrity.replicas import judge_digests, name_arrays, note_uncompared
from workers.policy.model.checkpoint_actions import (
    CheckpointSaved,
    DifferenceNamed,
    NameDifference,
    SaveCheckpoint,
    SeparateReplicas,
    UnpinSnapshots,
)
from workers.policy.model.group import CoordinatorState, GroupDecision
from workers.policy.model.observation import GroupObservation
from workers.policy.model.replica_state import ReplicaDifference, ReplicaRemedy, ReplicaState
from workers.policy.restart import decide_group
from workers.policy.snapshots.restore_plan import find_state_in_memory

BACK, SEPARATE = ReplicaRemedy.ROLL_BACK, ReplicaRemedy.SEPARATE


@pytest.mark.parametrize(
    ("values", "occasion", "may_repair", "expected"),
    [
        ("aaaa", DigestOccasion.TRAINING, True, None),
        ("ab", DigestOccasion.TRAINING, True, (BACK, None, "")),
        ("baa", DigestOccasion.TRAINING, True, (BACK, 0, "")),
        ("aabb", DigestOccasion.TRAINING, True, (BACK, None, "")),
        ("aabbaa", DigestOccasion.TRAINING, True, (BACK, 2, "")),
        ("abacaa", DigestOccasion.TRAINING, True, (BACK, None, "")),
        ("abc", DigestOccasion.TRAINING, True, (SEPARATE, None, "Most ranks differ")),
        ("aab", DigestOccasion.TRAINING, False, (SEPARATE, None, "They differ again after a restart")),
        ("aab", DigestOccasion.FIRST_STEPS, True, (SEPARATE, None, "They differ from the first steps")),
        ("ab", DigestOccasion.LOCAL_STEPS, True, (SEPARATE, None, "")),
        ("baa", DigestOccasion.EDITED, True, (ReplicaRemedy.SKIP_STEP, None, "")),
    ],
)
def test_the_remedy_and_the_blame(values: str, occasion: DigestOccasion, may_repair: bool, expected: Any) -> None:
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


def pinned(values: str, step: int = 40, **fields: Any) -> GroupObservation:
    digests = [ReplicaDigest(GENERATION, step, ord(value), **fields) for value in values]
    return look(*(status(n, rank(n), pinned={n: step}, replicas=((digest, (n,)),)) for n, digest in enumerate(digests)))


def decide_until_named(seen: GroupObservation) -> GroupDecision:
    incarnations = {agent.index: agent.status.incarnation for agent in seen.agents if agent.status}
    first = decide_group(
        group(CoordinatorState.TRAINING, has_progressed=True, given=spec(len(seen.agents)), incarnations=incarnations), seen, NOW
    )
    assert {type(action) for action in first.actions} - {SeparateReplicas} == {NameDifference}
    return decide_group(first.group, replace(seen, task_results=(DifferenceNamed(" in model/bias"),)), NOW)


def test_the_node_of_an_outlier_gets_a_strike_and_the_job_pays_nothing() -> None:
    decision = decide_until_named(pinned("aab"))
    (incident,) = decision.group.history.incidents
    assert (decision.reason, said(decision), decision.group.history.failures) == ("RollingBack", ["ReplicasDiffer", "Failure"], ())
    assert (incident.blamed_node, gives_strike(incident)) == (rank(2).node_id, True)


def test_replicas_of_a_faulty_script_are_saved_only_separately() -> None:
    decision = decide_until_named(pinned("abc"))
    assert (decision.actions, said(decision)) == ((UnpinSnapshots((40,)), SeparateReplicas(GENERATION)), ["ReplicasDiffer"])
    assert SaveCheckpoint(GENERATION, 45) in decide_group(decision.group, pinned("def", 45, separate_from=42), NOW).actions


def test_local_steps_give_no_alarm() -> None:
    assert said(decide_until_named(pinned("ab", occasion=DigestOccasion.LOCAL_STEPS))) == []


@pytest.mark.parametrize(
    ("remedy", "separate_from", "step"), [(BACK, None, None), (SEPARATE, 41, None), (SEPARATE, 40, 40), (ReplicaRemedy.SKIP_STEP, None, 39)]
)
def test_no_restart_uses_snapshots_that_may_mix_replicas(remedy: ReplicaRemedy, separate_from: int | None, step: int | None) -> None:
    state = ReplicaState(ReplicaDifference(GENERATION, 40, (0, 1), remedy, separate_from=separate_from))
    found = find_state_in_memory(group(CoordinatorState.LOCATING, replicas=state), with_memory((39, 40), (39, 40)))
    assert (found and found.step) == step


def stopped(values: str, field: str, separate_from: int | None = None, **fields: Any) -> GroupObservation:
    """All nodes hold step 40. One with "-" has no digest."""
    digests = [((ReplicaDigest(GENERATION, 40, ord(v), separate_from=separate_from), (n,)),) * (v != "-") for n, v in enumerate(values)]
    return look(
        *(status(n, own_snapshots=(held(n, 40),), **{field: each}, **fields) for n, each in enumerate(digests)), catalog=(stored(30),)
    )


@pytest.mark.parametrize(
    ("values", "field", "separate_from", "step"),
    [
        ("aa-", "replica_samples", None, 40),
        ("ab-", "replica_samples", None, 30),
        ("abc", "replicas", None, 30),
        ("ab-", "replicas", None, 30),
        ("abc", "replicas", 35, 40),
        ("ab-", "replicas", 35, 40),
    ],
)
def test_snapshots_are_compared_before_a_restart(values: str, field: str, separate_from: int | None, step: int) -> None:
    before = group(CoordinatorState.LOCATING, given=spec(3), incarnations={n: f"i{n}" for n in range(3)})
    seen = stopped(values, field, separate_from)
    restore = decide_group(before.with_generation(number=GENERATION), seen, NOW).group.restore
    assert (restore and restore.step) == step


@pytest.mark.parametrize(("values", "saves"), [("aa", True), ("ab", False)])
def test_samples_are_compared_before_a_final_checkpoint(values: str, saves: bool) -> None:
    actions = decide_group(group(CoordinatorState.FINISHING), stopped(values, "replica_samples"), NOW).actions
    assert [type(action) for action in actions] == [SaveCheckpoint if saves else NameDifference]


@pytest.mark.parametrize(
    ("values", "field", "says"), [("aa", "replica_samples", True), ("aa", "replicas", False), ("--", "replicas", False)]
)
def test_a_checkpoint_says_that_it_was_not_compared(values: str, field: str, says: bool) -> None:
    seen = replace(stopped(values, field), task_results=(CheckpointSaved(committed(40)),))
    assert ("not compared" in decide_group(group(CoordinatorState.FINISHING), seen, NOW).group.event_log.events[0].message) is says


@pytest.mark.parametrize(
    ("source", "field", "noted", "after"),
    [
        pytest.param(Source.PEER, "replica_samples", None, 20, id="only samples of another node"),
        pytest.param(Source.PEER, "replicas", None, None, id="compared in full"),
        pytest.param(Source.MEMORY, "replica_samples", None, None, id="each rank gets its own replica"),
        pytest.param(Source.MEMORY, "replica_samples", 20, 20, id="a failed start had fetched it"),
        pytest.param(Source.STORAGE, "replica_samples", 20, None, id="a checkpoint"),
    ],
)
def test_which_restarts_could_hide_a_flipped_bit(source: Source, field: str, noted: int | None, after: int | None) -> None:
    before = group(
        CoordinatorState.LOCATING, has_progressed=False, checkpoints=(committed(20),), replicas=ReplicaState(uncompared_after=noted)
    )
    assert note_uncompared(before, stopped("aa", field), replace(MEMORY_40, source=source)).replicas.uncompared_after == after


@pytest.mark.parametrize(
    ("separate_from", "age_s", "is_repeat", "repeats"),
    [(None, 1, False, True), (40, 1, False, False), (None, 99, False, False), (None, 1, True, False)],
)
def test_a_script_that_ends_unsaved_repeats_once(separate_from: int | None, age_s: float, is_repeat: bool, repeats: bool) -> None:
    state = ReplicaState(
        ReplicaDifference(GENERATION, 38, (0, 1), SEPARATE, evidence="named", separate_from=separate_from, found_at=NOW - age_s)
    )
    before = group(
        CoordinatorState.TRAINING, has_progressed=True, replicas=state, restore=replace(MEMORY_40, step=30, separates_replicas=is_repeat)
    )
    assert (decide_group(before, look(status(0, ended(0)), status(1, ended(1))), NOW).reason == "RollingBack") is repeats


@pytest.mark.parametrize(
    ("stage_start", "age_s", "is_repeat", "repeats"),
    [(37, 1, False, False), (38, 99, False, True), (400, 1, False, True), (400, 99, False, False), (38, 1, True, False)],
)
def test_a_stage_that_ends_unsaved_repeats_once(stage_start: int, age_s: float, is_repeat: bool, repeats: bool) -> None:
    state = ReplicaState(ReplicaDifference(GENERATION, 38, (0, 1), SEPARATE, evidence="named", found_at=NOW - age_s))
    before = group(
        CoordinatorState.TRAINING, has_progressed=True, replicas=state, restore=replace(MEMORY_40, step=30, separates_replicas=is_repeat)
    )
    decision = decide_group(before, pinned("aa", 500, separate_from=500, stage_start=stage_start), NOW)
    assert (decision.reason == "RollingBack", SaveCheckpoint(GENERATION, 500) in decision.actions) == (repeats, not repeats)
