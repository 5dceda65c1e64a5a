"""Which step a restart repeats on purpose, and what the ranks' verdicts add up to."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from keepstep.protocol.verification import SketchHeader, StepVerdict, Verification
from tests.workers.make import GENERATION, NOW, RAISED, committed, group, held, look, rank, ranks_seen, recovery, spec, status
from workers.contract.agent_messages import CatalogEntry, MergedVerdict, RestoreOrder
from workers.contract.messages import ResumeResult
from workers.policy.integrity.verification import VERDICT_S, begin_resume
from workers.policy.model.checkpoint_actions import CheckpointSaved, CheckpointState, RequestCheckpoint, SaveCheckpoint, UnpinSnapshots
from workers.policy.model.group import KEPT_RECORDS, CoordinatorState, Group, GroupDecision
from workers.policy.model.group_state import EndRequest, VerificationState
from workers.policy.restart import decide_group

EXACT, CLOSE, UNVERIFIED, DIFFERS = Verification
REPEAT = RestoreOrder(Source.MEMORY, 39, newest_step=40, held_step=40)


def sketch(base: int, seconds: float = 1.0, last: Verification | None = None) -> SketchHeader:
    return SketchHeader(base, base + 1, GENERATION, 2, seconds, last)


def judged(*verdicts: Verification | None) -> VerificationState:
    return VerificationState(tuple(ResumeResult(GENERATION, verdict, "Why", 1) for verdict in verdicts))


def locate(before: Group, *sketches: SketchHeader) -> GroupDecision:
    slots = ((30, 38, 39, 40), (30, 39, 40))
    agents = (status(i, own_snapshots=tuple(held(i, step) for step in steps), sketches=sketches) for i, steps in enumerate(slots))
    return decide_group(before, look(*agents), NOW)


CHOICES = {
    "one step, however slow": ([sketch(39, 600.0), sketch(30)], {}, (39, 40)),
    "ten seconds": ([sketch(30)], {}, (30, 40)),
    "too slow": ([sketch(30, 1.1)], {}, (40, None)),
    "repeated anyway": ([sketch(39), sketch(40)], {}, (40, 40)),
    "passed before": ([sketch(39, last=CLOSE), sketch(39)], {}, (40, None)),
    "differed on one rank": ([sketch(39, last=EXACT), sketch(39, last=DIFFERS)], {}, (39, 40)),
    "unclear on one rank": ([sketch(39, last=CLOSE), sketch(39, last=UNVERIFIED)], {}, (39, 40)),
    "differed on a lost node": ([sketch(39, last=EXACT)], {"verification": judged(DIFFERS, UNVERIFIED)}, (39, 40)),
    "passed since": ([sketch(39, last=EXACT)], {"verification": judged(DIFFERS, EXACT)}, (40, None)),
    "a rank lacks the snapshot": ([sketch(38)], {}, (40, None)),
    "the update comes later": ([replace(sketch(39), step=41)], {}, (40, None)),
    "another size": ([replace(sketch(39), world_size=3)], {}, (40, None)),
    "tried already": ([sketch(39)], {"restore": REPEAT}, (40, None)),
    "skip": ([sketch(39)], {"given": spec(verification="skip")}, (40, None)),
}


@pytest.mark.parametrize(("sketches", "changes", "expected"), CHOICES.values(), ids=CHOICES)
def test_the_restored_and_the_held_step(sketches: list[SketchHeader], changes: dict[str, Any], expected: tuple[int, int | None]) -> None:
    (launch,) = locate(group(CoordinatorState.LOCATING, **changes), *sketches).actions
    assert (launch.restore.step, launch.restore.held_step, launch.await_step) == (*expected, 41)


@pytest.mark.parametrize(("step", "is_known", "is_free"), [(None, True, True), (40, False, True), (40, True, False), (41, False, False)])
def test_an_error_that_the_repeat_may_have_caused_costs_no_budget(step: int | None, is_known: bool, is_free: bool) -> None:
    seen = ranks_seen(rank(0), replace(RAISED, step=step))
    failures = decide_group(group(CoordinatorState.TRAINING), seen, NOW).group.history.failures if is_known else ()
    decision = decide_group(group(CoordinatorState.TRAINING, restore=REPEAT, failures=failures), seen, NOW)
    assert (decision.reason == "RepeatAbandoned", decision.group.result.outcome is None) == (is_free, is_free)


def judge(*answers: tuple[Verification, int | None] | None, trained_s: float = 1.0) -> GroupDecision:
    agents = []
    for i, answer in enumerate(answers):
        verdict = answer and MergedVerdict(StepVerdict(GENERATION, *answer, "Why"), i, 1, int(answer[1] is not None))
        agents.append(status(i, rank(i, step=45, new_step_at=NOW - trained_s), verdict=verdict, pinned={i: 40}))
    return decide_group(begin_resume(group(CoordinatorState.TRAINING, restore=REPEAT, recovery=recovery()), REPEAT), look(*agents), NOW)


RELEASE, SAVE = (UnpinSnapshots((40,)),), (SaveCheckpoint(GENERATION, 40),)


@pytest.mark.parametrize(
    ("answers", "verification", "detail", "actions"),
    [
        ([(EXACT, 40), None], None, "", ()),
        ([(EXACT, 40), (CLOSE, 40)], CLOSE, "Why", RELEASE),
        ([(EXACT, 40), (UNVERIFIED, None)], EXACT, "Why (on 1 of 2 ranks)", RELEASE),
        ([(CLOSE, 40), (UNVERIFIED, 40)], UNVERIFIED, "Why (on rank 1)", RELEASE),
        ([(UNVERIFIED, 40), (DIFFERS, 40)], DIFFERS, "Why (on rank 1)", SAVE),
        ([(DIFFERS, 40), None], DIFFERS, "Why (on rank 0)", SAVE),
    ],
)
def test_the_verdict_of_all_ranks(answers: list[Any], verification: Verification | None, detail: str, actions: tuple[Any, ...]) -> None:
    decision = judge(*answers)
    (incident,) = decision.group.history.incidents
    assert (incident.verification, incident.verification_detail, decision.actions) == (verification, detail, actions)


def test_ranks_that_never_answer_do_not_block_checkpoints() -> None:
    decision = judge(None, None, trained_s=VERDICT_S + 1)
    assert (decision.group.history.incidents[0].verification, decision.actions) == (UNVERIFIED, RELEASE)


@pytest.mark.parametrize(
    ("step", "verdict", "restarts", "warns"),
    [
        (None, None, True, False),
        (35, EXACT, True, True),
        (40, DIFFERS, True, False),
        (40, EXACT, False, False),
        (41, DIFFERS, False, False),
    ],
)
def test_a_job_succeeds_only_with_its_newest_state(step: int | None, verdict: Verification | None, restarts: bool, warns: bool) -> None:
    seen = ranks_seen(*(rank(i, step=step, first_step_at=step and NOW, exit_code=0, ended_at=NOW) for i in (0, 1)))
    decision = decide_group(group(CoordinatorState.TRAINING, restore=replace(REPEAT, step=30), verification=judged(verdict)), seen, NOW)
    assert (decision.reason == "RepeatAbandoned") == restarts
    assert any(event.reason == "WorkSkipped" for event in decision.group.event_log.events) == warns


@pytest.mark.parametrize(("step", "restored_at", "warnings"), [(None, None, 0), (None, NOW, 1), (40, NOW, 0)])
def test_a_kill_during_the_repeat_warns_once(step: int | None, restored_at: float | None, warnings: int) -> None:
    seen = ranks_seen(*(rank(i, step=step, restored_at=restored_at, signal=9, ended_at=NOW) for i in (0, 1)))
    stopping = decide_group(group(CoordinatorState.TRAINING, restore=REPEAT), seen, NOW).group
    assert [event.reason for event in decide_group(stopping, seen, NOW).group.event_log.events].count("WorkSkipped") == warnings


@pytest.mark.parametrize(("verdict", "source"), [(DIFFERS, Source.STORAGE), (None, Source.STORAGE), (EXACT, Source.MEMORY)])
def test_a_repeated_step_replaces_its_checkpoint_only_if_it_has_passed(verdict: Verification | None, source: Source) -> None:
    found = CatalogEntry("newest", 40, world_size=2)
    seen = look(*(status(i, own_snapshots=(held(i, 40),)) for i in (0, 1)), catalog=(found,))
    restore = decide_group(group(CoordinatorState.LOCATING, bypassed=found, verification=judged(verdict)), seen, NOW).group.restore
    assert (restore.source, restore.step) == (source, 40)


@pytest.mark.parametrize(("step", "saved", "asks"), [(42, 40, False), (43, 40, True), (43, 41, False)])
def test_a_checkpoint_that_fell_due_during_the_hold_is_made_up_once(step: int, saved: int, asks: bool) -> None:
    state = CheckpointState(read_back=committed(saved).url)
    before = group(
        CoordinatorState.TRAINING, given=spec(every_steps=41), restore=REPEAT, checkpoints=(committed(saved),), checkpointing=state
    )
    decision = decide_group(before, ranks_seen(rank(0, step=step), rank(1, step=step)), NOW)
    assert any(isinstance(action, RequestCheckpoint) for action in decision.actions) == asks
    assert not asks or not decide_group(decision.group, ranks_seen(rank(0, step=60), rank(1, step=60)), NOW).actions


@pytest.mark.parametrize("saved", [30, 40])
def test_a_suspend_frees_the_slot_of_the_kept_step_once_that_is_saved(saved: int) -> None:
    before = group(CoordinatorState.ENDING, restore=REPEAT, end_request=EndRequest(NOW, 30), checkpoints=(committed(saved),))
    seen = look(*(status(i, rank(i, step=45), pinned={i: 40}) for i in (0, 1)))
    assert (UnpinSnapshots((40,)) in decide_group(before.with_verification(differing_step=40), seen, NOW).actions) == (saved == 40)


def test_the_kept_step_outlives_its_record() -> None:
    results = tuple(CheckpointSaved(committed(step)) for step in range(40, 41 + KEPT_RECORDS))
    after = decide_group(judge((DIFFERS, 40), None).group, ranks_seen(rank(0), rank(1), task_results=results), NOW).group
    assert (after.inventory.kept_step, after.step_to_keep) == (40, None)
