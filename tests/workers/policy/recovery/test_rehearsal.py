"""A rehearsal kills a rank once the job can resume, and says how the restart has gone."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import NEVER_RESTORES, MeasuredSaves
from keepstep.protocol.verification import Verification
from tests.workers.make import (
    GENERATION,
    MEMORY_40,
    NO_RESTORE,
    NOW,
    TRAINS,
    change_group,
    ended,
    error,
    observe,
    outcome_of,
    rank,
    silent,
    spec,
    status,
)
from workers.contract.agent_messages import ScriptCheckpointStatus
from workers.contract.group_spec import ResumePolicy
from workers.contract.messages import Failure, FailureClass, Outcome, RankReport, ResumeResult, SafeSteps
from workers.contract.protection import Rehearsal
from workers.policy.machine import decide_group
from workers.policy.model.actions import KillRank
from workers.policy.model.group import Group, GroupDecision
from workers.policy.model.states import Ended, Ending

BEFORE_KILL = replace(TRAINS, spec=spec(rehearse=True))
RESUMED = replace(BEFORE_KILL, restore=MEMORY_40).with_protection(rehearsal=Rehearsal(GENERATION - 1))
OWN_CHECKPOINTS = change_group(
    BEFORE_KILL,
    spec=spec(rehearse=True, resume=ResumePolicy("*.pt"), max_user_errors="auto"),
    reports_steps=False,
    best_step=None,
    restore=NO_RESTORE,
)
OWN_CHECKPOINTS_RESUMED = replace(OWN_CHECKPOINTS, resumes=(ResumeResult(GENERATION, Verification.UNVERIFIED),)).with_protection(
    rehearsal=Rehearsal(GENERATION - 1)
)
RANKS_WITHOUT_STEPS = (silent(0, started_at=NOW - 40), silent(1, started_at=NOW - 40))
KILL = KillRank(GENERATION, 1)


def decide(group: Group, ranks: tuple[RankReport, ...], **checkpoint: Any) -> GroupDecision:
    return decide_group(
        group, observe(*(status(one.rank, one, script_checkpoint=ScriptCheckpointStatus(**checkpoint)) for one in ranks)), NOW
    )


def ranks_with_snapshot(step: int = 30, every: int = 10) -> tuple[RankReport, ...]:
    return tuple(rank(n, restored=0, safe=SafeSteps(40, step, 0), save_costs=MeasuredSaves(every, 0, 0)) for n in range(2))


def counted_ranks(loaded_step: int) -> tuple[RankReport, ...]:
    return tuple(silent(n, counted=True, step=loaded_step + 1, loaded_step=loaded_step) for n in range(2))


def verdict_of(decision: GroupDecision) -> Verification | None:
    return decision.group.protection.rehearsal.verdict


@pytest.mark.parametrize(
    ("ranks", "is_killed"),
    [
        pytest.param(ranks_with_snapshot(30), True, id="a step after the snapshot"),
        pytest.param(ranks_with_snapshot(0), False, id="no snapshot"),
        pytest.param(ranks_with_snapshot(1), False, id="too early"),
        pytest.param(ranks_with_snapshot(40), False, id="no step to repeat"),
        pytest.param(ranks_with_snapshot(40, every=1), True, id="a snapshot after each step"),
    ],
)
def test_the_kill_waits_for_a_snapshot_and_a_step_to_repeat(ranks: tuple[RankReport, ...], is_killed: bool) -> None:
    assert (KILL in decide(BEFORE_KILL, ranks).actions) == is_killed


@pytest.mark.parametrize("has_newer", [False, True])
def test_the_kill_waits_for_the_scripts_own_checkpoint(has_newer: bool) -> None:
    assert (KILL in decide(OWN_CHECKPOINTS, RANKS_WITHOUT_STEPS, has_newer=has_newer).actions) == has_newer


def test_the_kill_is_repeated_only_in_its_own_generation() -> None:
    assert KILL in decide(decide(BEFORE_KILL, ranks_with_snapshot()).group, ranks_with_snapshot(0)).actions
    assert KILL not in decide(RESUMED, ranks_with_snapshot()).actions


def test_no_job_is_killed_unasked() -> None:
    assert KILL not in decide(TRAINS, ranks_with_snapshot()).actions


@pytest.mark.parametrize("verification", [Verification.EXACT, Verification.CLOSE, Verification.UNVERIFIED])
def test_the_job_trains_on_with_the_verdict_of_its_resume(verification: Verification) -> None:
    decision = decide(replace(RESUMED, resumes=(ResumeResult(GENERATION, verification),)), ranks_with_snapshot())
    assert (verdict_of(decision), outcome_of(decision.group)) == (verification, None)


def test_the_verdict_is_reported_once() -> None:
    group = decide(replace(RESUMED, resumes=(ResumeResult(GENERATION, Verification.EXACT),)), ranks_with_snapshot()).group
    assert [event.reason for event in decide(group, ranks_with_snapshot()).group.event_log.events] == [EventReason.REHEARSED]


def test_a_matching_step_keeps_its_verdict_beside_a_warning_about_unsaved_state() -> None:
    group = replace(RESUMED, resumes=(ResumeResult(GENERATION, Verification.EXACT),)).with_event(NOW, EventReason.STATE_NOT_SAVED, "ema")
    rehearsal = decide(group, ranks_with_snapshot()).group.protection.rehearsal
    assert rehearsal.verdict is Verification.EXACT
    assert rehearsal.message.endswith("warned about state that the checked step did not use: see StateNotSaved.")


@pytest.mark.parametrize("reason", [EventReason.RESUME_DIFFERS, EventReason.STARTED_OVER, EventReason.LOOP_STARTS_OVER])
def test_a_wrong_resume_ends_the_job_with_its_cause(reason: EventReason) -> None:
    ending = decide(RESUMED.with_event(NOW, reason, "Seed the split"), ranks_with_snapshot()).group.ending
    assert (ending.outcome, ending.message) == (Outcome.FAILED, "The rehearsal failed. Seed the split.")


def test_a_job_without_protection_ends_at_its_first_step() -> None:
    group = change_group(BEFORE_KILL, reports_steps=False, best_step=None)
    assert NEVER_RESTORES.remedy in decide(group, counted_ranks(0)).group.ending.message


@pytest.mark.parametrize(
    ("ranks", "checkpoint", "verdict"),
    [
        pytest.param(counted_ranks(30), {"path": "30.pt"}, Verification.UNVERIFIED, id="it trains with a loaded optimizer"),
        pytest.param(counted_ranks(0), {"path": "30.pt"}, Verification.DIFFERS, id="it trains with a new optimizer"),
        pytest.param(RANKS_WITHOUT_STEPS, {"path": "30.pt"}, None, id="it may still be loading"),
        pytest.param(RANKS_WITHOUT_STEPS, {"path": "30.pt", "has_newer": True}, Verification.UNVERIFIED, id="it has saved again"),
        pytest.param(RANKS_WITHOUT_STEPS, {"has_newer": True}, Verification.DIFFERS, id="it got no checkpoint"),
    ],
)
def test_a_scripts_own_resume_never_counts_as_exact(ranks: tuple[RankReport, ...], checkpoint: Any, verdict: Verification | None) -> None:
    group = change_group(OWN_CHECKPOINTS_RESUMED, has_stepped=False, counted_step=35 if ranks[0].counted else None)
    decision = decide(group, ranks, **checkpoint)
    assert verdict_of(decision) == verdict


@pytest.mark.parametrize(
    ("ranks", "newer_number", "is_tested"),
    [
        pytest.param(counted_ranks(30), None, True, id="its optimizer has loaded a state"),
        pytest.param(RANKS_WITHOUT_STEPS, 40, True, id="its next checkpoint is further"),
        pytest.param(RANKS_WITHOUT_STEPS, 30, False, id="it has saved the same one again"),
        pytest.param(RANKS_WITHOUT_STEPS, None, False, id="its checkpoints have no numbers"),
    ],
)
def test_own_checkpoints_count_as_tested_only_with_evidence(
    ranks: tuple[RankReport, ...], newer_number: int | None, is_tested: bool
) -> None:
    group = change_group(OWN_CHECKPOINTS_RESUMED, has_stepped=False, counted_step=35 if ranks[0].counted else None)
    decision = decide(group, ranks, path="30.pt", number=30, has_newer=True, newer_number=newer_number)
    assert decision.group.protection.has_resumed == is_tested


@pytest.mark.parametrize(("newer_number", "errors"), [(40, 0), (30, 1)])
def test_a_further_checkpoint_earns_another_try(newer_number: int, errors: int) -> None:
    group = OWN_CHECKPOINTS_RESUMED.with_history(failures=(Failure(NOW - 100, FailureClass.USER, "exception", "KeyError", None),))
    decision = decide(group, RANKS_WITHOUT_STEPS, path="30.pt", number=30, has_newer=True, newer_number=newer_number)
    assert len(decision.group.history.failures) == errors


def test_a_job_that_is_slow_to_save_hears_of_that_and_is_killed_later() -> None:
    waiting = tuple(silent(n, started_at=NOW - OWN_CHECKPOINTS.spec.timeouts.start_s) for n in range(2))
    decision = decide(OWN_CHECKPOINTS, waiting)
    assert (verdict_of(decision), outcome_of(decision.group)) == (Verification.UNVERIFIED, None)
    assert KILL in decide(decision.group, waiting, has_newer=True).actions


def test_a_script_that_fails_after_the_kill_learns_the_likely_causes() -> None:
    raised = replace(ended(0, 1, error=error("KeyError")), step=None, reports_steps=False, restored_at=None)
    message = (
        decide(OWN_CHECKPOINTS_RESUMED.with_generation(has_stepped=False), (raised, RANKS_WITHOUT_STEPS[1]), path="30.pt")
        .group.history.incidents[-1]
        .message
    )
    assert "Files of its first start" in message
    assert "restart.resume.args" in message


@pytest.mark.parametrize(
    ("group", "outcome", "verdict"),
    [(RESUMED, Outcome.FAILED, Verification.DIFFERS), (BEFORE_KILL, Outcome.SUCCEEDED, Verification.UNVERIFIED)],
)
def test_the_end_of_the_job_ends_its_rehearsal(group: Group, outcome: Outcome, verdict: Verification) -> None:
    assert verdict_of(decide(replace(group, state=Ended(NOW, Ending(outcome, "", "", save=False))), ranks_with_snapshot())) is verdict
