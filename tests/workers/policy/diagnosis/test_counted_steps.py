"""Counted steps show progress and prove hangs, but never pass for saved state."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.rules.insights.advice import advise_on_recovery
from tests.workers.make import NOW, group, observe, observe_ranks, rank, recovery, silent, spec, stacks, status
from workers.contract.agent_messages import KernelWait
from workers.contract.messages import FailureClass, FollowUp, RankReport, ResumeResult
from workers.policy.diagnosis.incidents import new_incident
from workers.policy.diagnosis.rank_progress import find_training_start
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.machine import decide_group
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.states import State, Stopping, Training
from workers.policy.recovery.budget import charge_failure

COUNTING_STEPS = group(Training(NOW - 10), reports_steps=False, best_step=None, counted_step=40, given=spec(hang_s=5.0, every_seconds=1.0))
RECOVERING = replace(COUNTING_STEPS, recovery=recovery(NOW - 21, NOW - 21, NOW - 21, last_step=None))
HANG = FailureVerdict(FailureClass.UNKNOWN, FailureCause.HANG, 0, "no step", "hang at train.py:9", NOW)


def counted_ranks(**changes: Any) -> list[RankReport]:
    """Return two ranks of a script without our calls, whose optimizer updates KeepStep counts as steps."""
    usual = {"counted": True, "loaded_step": 30, "step": 41, "step_at": NOW - 1, "first_step_at": NOW - 10, "new_step_at": NOW - 10}
    return [silent(n, **usual | changes) for n in range(2)]


def test_a_recovery_lasts_until_the_first_update() -> None:
    assert decide_group(RECOVERING, observe_ranks(silent(0), silent(1)), NOW).reason == "WaitingForFirstStep"


def test_neither_a_drain_nor_a_script_without_further_steps_waits_forever() -> None:
    drained = replace(RECOVERING, membership=replace(RECOVERING.membership, draining=frozenset({0})))
    assert find_training_start(drained, (silent(0), silent(1)), NOW) == NOW - 20
    assert find_training_start(RECOVERING, (silent(0), silent(1)), NOW) == NOW - 20 + RECOVERING.spec.timeouts.start_s


def test_an_incident_has_a_recovery_time() -> None:
    decision = decide_group(RECOVERING, observe_ranks(*counted_ranks()), NOW)
    (incident,) = decision.group.history.incidents
    assert (incident.lost_steps, incident.recovery_seconds) == (None, 11)
    assert (decision.actions, decision.group.progress.best_step, decision.group.is_stepping) == ((), None, False)
    assert "own loading took 10 s of 11 s" in advise_on_recovery(incident)


@pytest.mark.parametrize(("load_s", "is_named"), [(15, True), (1, False)])
def test_a_slow_restore_is_not_called_loading(load_s: float, is_named: bool) -> None:
    ranks = [rank(n, loaded_at=NOW - 20 + load_s, restored_at=NOW - 2, new_step_at=NOW - 1) for n in range(2)]
    (incident,) = decide_group(group(Training(NOW - 10), recovery=RECOVERING.recovery), observe_ranks(*ranks), NOW).group.history.incidents
    assert (incident.phases_ms["load"], incident.phases_ms["restore"]) == (load_s * 1000, (18 - load_s) * 1000)
    assert bool(advise_on_recovery(incident)) == is_named
    waited = replace(incident, phases_ms={"stop": 9000, "first_step": 1000})
    assert "ready took 9 s of 10 s. A spare" in advise_on_recovery(replace(waited, action=FollowUp.REPLACE))
    assert not advise_on_recovery(replace(waited, action=FollowUp.RESTART))


@pytest.mark.parametrize(
    ("waits_for", "state"),
    [(None, Training), (KernelWait.FILE, Training), (KernelWait.LOCK, Stopping)],
)
def test_only_proof_ends_a_day_of_silence(waits_for: KernelWait | None, state: type[State]) -> None:
    agents = []
    for report in counted_ranks():
        stack = stacks(report.rank, "save (train.py:9)")
        stack = replace(stack, main_process=replace(stack.main_process, is_active=False, waits_for=waits_for))
        agents.append(status(report.rank, report, seconds_since_report={report.rank: 86_400.0}, stacks=(stack,), stacks_asked_at=NOW - 1))
    assert (
        type(decide_group(COUNTING_STEPS.with_generation(has_progressed=True, stacks_asked_at=NOW - 1), observe(*agents), NOW).group.state)
        is state
    )


def test_updates_before_the_script_calls_start_are_forgotten() -> None:
    before = decide_group(COUNTING_STEPS, observe_ranks(*counted_ranks()), NOW).group
    after = decide_group(before, observe_ranks(silent(0, reports_steps=True), counted_ranks()[1]), NOW).group
    assert (before.time_account.best_step, after.time_account.best_step, after.progress.best_step, after.progress.counted_step) == (
        41,
        0,
        None,
        None,
    )


def group_after(before: Group, *ranks: RankReport) -> Group:
    return decide_group(before, observe_ranks(*ranks), NOW).group


def test_a_count_of_only_some_ranks_is_not_the_jobs() -> None:
    assert group_after(COUNTING_STEPS, counted_ranks()[0], silent(1)).progress.counted_step == 40


def test_a_failure_names_the_counted_step() -> None:
    assert new_incident(group_after(COUNTING_STEPS, *counted_ranks()), HANG, None, NOW).last_step == 41


@pytest.mark.parametrize(("steps", "reason"), [([50, 50, 50], Reason.BUDGET_SPENT), ([50, 60, 70], None), ([50, 45, 48], None)])
def test_three_hangs_end_an_attempt_only_at_the_same_step(steps: list[int], reason: Reason | None) -> None:
    hung, reasons = COUNTING_STEPS, []
    for step in steps:
        hung, end = charge_failure(group_after(hung, *counted_ranks(step=step)), NOW, HANG)
        reasons.append(end and end[0])
    assert reasons == [None, None, reason]


def restart_after_step_50(loaded_step: int | None) -> Group:
    failed = recovery(NOW - 21, NOW - 21, NOW - 21, last_step=50)
    resume = ResumeResult(COUNTING_STEPS.generation.number, None, "")
    restarting = replace(COUNTING_STEPS, recovery=failed, resumes=(resume,))
    return group_after(restarting, *counted_ranks(loaded_step=loaded_step))


@pytest.mark.parametrize(("loaded_step", "lost_steps"), [(30, 20), (0, 50), (None, None)])
def test_an_incident_has_the_steps_that_the_script_repeats(loaded_step: int | None, lost_steps: int | None) -> None:
    (incident,) = restart_after_step_50(loaded_step).history.incidents
    assert (incident.resumed_step, incident.lost_steps) == (loaded_step, lost_steps)


@pytest.mark.parametrize(("loaded_step", "level"), [(30, "own_checkpoints"), (0, "none"), (None, "none")])
def test_a_script_that_is_seen_to_resume_has_its_own_checkpoints(loaded_step: int | None, level: str) -> None:
    assert restart_after_step_50(loaded_step).protection.report.level == level


def test_a_checkpoint_that_the_first_start_loads_shows_no_resume() -> None:
    assert group_after(COUNTING_STEPS, *counted_ranks(loaded_step=30)).protection.report.level == "none"


def test_ranks_without_a_count_go_on_from_the_step_of_rank_0() -> None:
    first, _ = counted_ranks(loaded_step=30, step=41)
    _, second = counted_ranks(loaded_step=None, step=11)
    assert [each.step for each in group_after(COUNTING_STEPS, first, second).ranks] == [41, 41]
