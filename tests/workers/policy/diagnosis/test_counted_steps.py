"""Counted steps give figures and prove hangs, but never pass for saved state."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.reasons import Reason
from orchestrator.core.insights.recovery_advice import advise_on_recovery
from tests.workers.make import NOW, group, look, rank, ranks_seen, recovery, silent, spec, stacks, status
from workers.contract.agent_messages import KernelWait
from workers.contract.messages import FailureClass, FollowUp, RankReport
from workers.policy.diagnosis.counted_steps import job_step, remember_counted
from workers.policy.diagnosis.incidents import new_incident
from workers.policy.diagnosis.rank_progress import find_training_start
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import CoordinatorState
from workers.policy.recovery.budget import charge_failure
from workers.policy.restart import decide_group

COUNTS = group(CoordinatorState.TRAINING, reports_steps=False, best_step=None, counted_step=40, given=spec(hang_s=5.0, every_seconds=1.0))
RECOVERS = replace(COUNTS, recovery=recovery(NOW - 21, NOW - 21, NOW - 21))
HANG = FailureVerdict(FailureClass.UNKNOWN, FailureCause.HANG, 0, "no step", "hang at train.py:9", NOW)


def counted(**changes: Any) -> list[RankReport]:
    usual = {"counted": True, "loaded_step": 30, "step": 41, "step_at": NOW - 1, "first_step_at": NOW - 10, "new_step_at": NOW - 1}
    return [silent(n, **usual | changes) for n in range(2)]


@pytest.mark.parametrize("ranks", [[silent(0), silent(1)], counted(step=40, new_step_at=None)])
def test_a_recovery_lasts_until_a_new_step(ranks: list[RankReport]) -> None:
    assert decide_group(RECOVERS, ranks_seen(*ranks), NOW).reason == "WaitingForFirstStep"


def test_neither_a_drain_nor_a_script_without_further_steps_waits_forever() -> None:
    drained = replace(RECOVERS, membership=replace(RECOVERS.membership, draining=frozenset({0})))
    assert find_training_start(drained, tuple(counted(new_step_at=None)), NOW) == NOW - 20
    assert find_training_start(RECOVERS, (silent(0), silent(1)), NOW) == NOW - 20 + RECOVERS.spec.timeouts.start_s


@pytest.mark.parametrize(("loaded", "lost", "seconds"), [(30, 10, 20), (0, None, None), (None, None, None), (90, None, None)])
def test_an_incident_has_only_known_figures(loaded: int | None, lost: int | None, seconds: float | None) -> None:
    decision = decide_group(RECOVERS, ranks_seen(*counted(loaded_step=loaded)), NOW)
    (incident,) = decision.group.history.incidents
    assert (incident.lost_steps, incident.recovery_seconds, incident.recovered_at) == (lost, seconds, NOW - 1)
    assert (decision.actions, decision.group.progress.best_step, decision.group.is_stepping) == ((), None, False)
    assert "own loading took 10 s of 20 s" in advise_on_recovery(incident)
    assert ("Repeating lost steps took 9 s of 20 s" if lost else "are unknown") in advise_on_recovery(incident)


@pytest.mark.parametrize(("load_s", "is_named"), [(15, True), (1, False)])
def test_a_slow_restore_is_not_called_loading(load_s: float, is_named: bool) -> None:
    ranks = [rank(n, loaded_at=NOW - 20 + load_s, restored_at=NOW - 2, new_step_at=NOW - 1) for n in range(2)]
    (incident,) = decide_group(
        group(CoordinatorState.TRAINING, recovery=RECOVERS.recovery), ranks_seen(*ranks), NOW
    ).group.history.incidents
    assert (incident.phases_ms["load"], incident.phases_ms["restore"]) == (load_s * 1000, (18 - load_s) * 1000)
    assert bool(advise_on_recovery(incident)) == is_named
    waited = replace(incident, phases_ms={"stop": 9000, "first_step": 1000})
    assert "ready took 9 s of 10 s. A spare" in advise_on_recovery(replace(waited, action=FollowUp.REPLACE))
    assert not advise_on_recovery(replace(waited, action=FollowUp.RESTART))


@pytest.mark.parametrize(
    ("waits_for", "stage"),
    [(None, CoordinatorState.TRAINING), (KernelWait.FILE, CoordinatorState.TRAINING), (KernelWait.LOCK, CoordinatorState.STOPPING)],
)
def test_only_proof_ends_a_day_of_silence(waits_for: KernelWait | None, stage: CoordinatorState) -> None:
    agents = []
    for report in counted():
        stack = stacks(report.rank, "save (train.py:9)")
        stack = replace(stack, main_process=replace(stack.main_process, is_active=False, waits_for=waits_for))
        agents.append(status(report.rank, report, seconds_since_report={report.rank: 86_400.0}, stacks=(stack,), stacks_asked_at=NOW - 1))
    assert decide_group(COUNTS.with_generation(has_progressed=True, stacks_asked_at=NOW - 1), look(*agents), NOW).group.stage is stage


def test_updates_before_the_script_calls_start_are_forgotten() -> None:
    before = decide_group(COUNTS, ranks_seen(*counted()), NOW).group
    after = decide_group(before, ranks_seen(silent(0, reports_steps=True), counted()[1]), NOW).group
    assert (before.time_account.best_step, after.time_account.best_step, after.progress.best_step, after.progress.counted_step) == (
        41,
        0,
        None,
        None,
    )


@pytest.mark.parametrize(
    ("before", "ranks", "after"),
    [
        pytest.param(None, [counted()[0], silent(1)], None, id="only one rank has an optimizer"),
        pytest.param(40, counted()[:1], 41, id="a node is lost"),
        pytest.param(40, [silent(0), silent(1)], 40, id="the script loads"),
        pytest.param(40, counted(step=35), 40, id="it repeats steps"),
        pytest.param(40, counted(loaded_step=0, step=5), 5, id="it has a new optimizer"),
        pytest.param(40, counted(loaded_step=None), 0, id="its optimizer keeps no count"),
    ],
)
def test_the_step_that_a_recovery_must_pass(before: int | None, ranks: list[RankReport], after: int | None) -> None:
    assert remember_counted(COUNTS.with_progress(counted_step=before), ranks).progress.counted_step == after


@pytest.mark.parametrize(("generation", "loaded", "shown"), [(0, None, 41), (1, None, None), (1, 30, 41)])
def test_a_count_since_the_restart_is_not_the_jobs_step(generation: int, loaded: int | None, shown: int | None) -> None:
    assert job_step(counted(generation=generation, loaded_step=loaded)[0]) == shown


def test_a_new_coordinator_without_reports_names_no_last_step() -> None:
    trains = decide_group(COUNTS, ranks_seen(*counted()), NOW).group
    assert [new_incident(each, HANG, None, NOW).last_step for each in (trains, replace(trains, ranks=()))] == [41, None]


@pytest.mark.parametrize(
    ("loaded", "steps", "reason"),
    [
        pytest.param(30, [50, 50, 50], Reason.NO_PROGRESS, id="at the same step"),
        pytest.param(30, [50, 45, 48], Reason.NO_PROGRESS, id="in repeated steps"),
        pytest.param(30, [50, 60, 70], None, id="after new steps"),
        pytest.param(0, [50, 50, 50], Reason.NO_PROGRESS, id="at the same step of each new optimizer"),
        pytest.param(0, [50, 45, 48], None, id="it may have loaded only weights"),
        pytest.param(None, [50, 50, 50], None, id="progress is unknown"),
    ],
)
def test_three_hangs_end_a_job_only_without_progress(loaded: int | None, steps: list[int], reason: Reason | None) -> None:
    hung, reasons = COUNTS, []
    for step in steps:
        hung, end = charge_failure(remember_counted(hung, counted(loaded_step=loaded, step=step)), NOW, HANG)
        reasons.append(end and end[0])
    assert reasons == [None, None, reason]
