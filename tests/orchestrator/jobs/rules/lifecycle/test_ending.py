"""How long a group may take to end, and what the job reports about its last state."""

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.model.states import JobState as S
from orchestrator.jobs.model.states import Stop, StopCause
from orchestrator.jobs.rules.lifecycle.inactive_jobs import waiting_since
from orchestrator.jobs.rules.lifecycle.preemptibility import BREAK_S, EXCUSED_S, has_overstayed
from orchestrator.jobs.rules.lifecycle.stopping import END_MARGIN_S, NEVER_ANSWERED_S
from orchestrator.scheduling.model import SchedulingStatus
from tests.orchestrator.decisions import CANCEL, END, END_TO_RESUME, ENDING_ATTEMPT, GONE, REMOVE, SUSPEND, decide, running, summarize
from tests.orchestrator.make import ABSENT, NOW, SILENT, attempt, group_view, job, spec
from workers.contract.group_spec import EndOrder
from workers.contract.messages import Origin, Outcome, RankReport, RankState
from workers.policy.final_checkpoint import SAVE_STALL_S


@pytest.mark.parametrize(
    ("report_version", "limit_s"), [(5, 5 + END_MARGIN_S), pytest.param(0, NEVER_ANSWERED_S, id="its coordinator is still starting")]
)
def test_a_group_that_does_not_end_is_removed_after_grace_and_margin(report_version: int, limit_s: float) -> None:
    before = job(S.CANCELLING, attempt=1, stop=Stop(StopCause.CANCEL, grace_s=5.0), unreachable_since=NOW - END_MARGIN_S)
    ending, view = attempt(A.ENDING, report_version=report_version), replace(SILENT, in_state_s=limit_s - 1)
    assert summarize(decide(before, ending, view))[2:] == (A.ENDING, EndOrder(5, save=True))
    assert summarize(decide(before, ending, replace(view, in_state_s=limit_s)))[2:] == (A.REMOVING, REMOVE)


@pytest.mark.parametrize(("given", "step_s", "grace_s"), [("auto", 0.1, 30), ("auto", 12.0, 68), ("auto", 2000.0, 3600), (30, 12.0, 30)])
@pytest.mark.parametrize("stop", [CANCEL, SUSPEND])
def test_the_grace_period_follows_the_step_time_unless_it_is_given(stop: Any, given: Any, step_s: float, grace_s: float) -> None:
    slow = attempt(ranks=(RankReport(0, 0, "n1", 0, 0, 71, RankState.RUNNING, step_seconds=step_s),))
    decision = decide(running(spec=spec(timeouts={"grace_s": given}), **stop), slow, group_view())
    assert summarize(decision)[-1] == EndOrder(grace_s, save=True, will_resume=stop is SUSPEND)


@pytest.mark.parametrize(("report_version", "saves_s"), [(5, SAVE_STALL_S), (0, 0)])
def test_a_group_that_cannot_save_in_time_is_removed_with_an_event(report_version: int, saves_s: float) -> None:
    ending, view = replace(ENDING_ATTEMPT, report_version=report_version), replace(SILENT, in_state_s=30 + saves_s + END_MARGIN_S)
    before = running(**SUSPEND, reason="Stopping", best_step=47, checkpoint_step=40)
    assert summarize(decide(before, ending, replace(view, in_state_s=view.in_state_s - 1)))[2:] == (A.ENDING, END_TO_RESUME)
    decision = decide(before, ending, view)
    assert summarize(decision)[2:] == (A.REMOVING, REMOVE)
    assert [e.reason for e in decision.events] == ["Stopping"]
    suspended = decide(decision.job, decision.attempt, ABSENT, removed=True).job
    assert suspended.message == (
        f"suspended on request; its processes did not end within {90 + saves_s:g} s; "
        "it continues from the checkpoint of step 40, 7 steps behind its last one"
    )
    assert suspended.failures == ()


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"best_step": 41, "checkpoint_step": 40}, "it continues from the checkpoint of step 40, 1 step behind its last one"),
        ({"best_step": 40, "checkpoint_step": 40}, "it continues from the checkpoint of step 40, its last step"),
        ({"best_step": 40}, "it has no checkpoint, so it will repeat its 40 steps"),
        ({}, "KeepStep has saved no state, so the script continues from its own checkpoint or starts over"),
        ({"origin": Origin("job-p", "/c/7", 7)}, "it continues from the checkpoint of step 7, its last step"),
    ],
)
def test_the_resume_point_is_reported_when_the_group_has_vanished(facts: dict[str, Any], expected: str) -> None:
    decision = decide(running(**SUSPEND, **facts), ENDING_ATTEMPT, GONE)
    assert decision.job.failures == decision.job.open_incidents == ()
    suspended = decide(decision.job, decision.attempt, ABSENT, removed=True).job
    assert suspended.message == f"suspended on request; its processes disappeared before they had finished; {expected}"


def test_time_that_a_job_is_suspended_does_not_count_as_its_run() -> None:
    hour = spec(timeouts={"run_hours": 1.0})
    suspended = job(
        S.SUSPENDED,
        reason="Suspended",
        stop=Stop(StopCause.SUSPEND),
        spec=hour,
        started_at=NOW - 3000,
        suspended_at=NOW - 2000,
        suspended_s=500.0,
        attempt=1,
    )
    assert not decide(suspended, attempt(A.ENDED), None, now=NOW + 90_000).changed
    back = decide(replace(suspended, stop=None), attempt(A.ENDED, ended_at=NOW - 2001), None).job
    assert (back.state, back.suspended_at, back.suspended_s, back.resumed_at) == (S.PENDING, None, 2500.0, NOW)
    assert waiting_since(back, attempt(A.ENDED, ended_at=NOW - 2001)) == NOW, "it does not pass those that have waited meanwhile"
    trains = replace(back, state=S.RUNNING)
    assert decide(trains, attempt(), group_view()).job.look_again_at == NOW + 3600 - 3000 + 2500


def test_a_cancel_leaves_the_last_checkpoint_of_a_run_that_was_over_its_time() -> None:
    ranks = (RankReport(0, 0, "n1", 0, 0, 71, RankState.EXITED, exit_code=0),)
    decision = decide(running(**CANCEL), attempt(ranks=ranks, report_version=5), SILENT)
    assert summarize(decision)[2:] == (A.ENDING, END)
    late = replace(SILENT, in_state_s=30 + SAVE_STALL_S + END_MARGIN_S)
    assert summarize(decide(decision.job, decision.attempt, replace(late, in_state_s=late.in_state_s - 1)))[2:] == (A.ENDING, END)
    assert summarize(decide(decision.job, decision.attempt, late))[2:] == (A.REMOVING, REMOVE)


@pytest.mark.parametrize(("forced", "state", "action"), [(False, A.ENDING, END), (True, A.REMOVING, REMOVE)])
def test_a_cancel_waits_for_the_final_checkpoint_unless_it_is_forced(forced: bool, state: A, action: object) -> None:
    decision = decide(running(stop=Stop(StopCause.CANCEL, saves=not forced)), attempt(report_version=5), group_view())
    assert summarize(decision)[3:] == (replace(END, save=not forced),)
    assert summarize(decide(decision.job, decision.attempt, replace(group_view(), in_state_s=30 + END_MARGIN_S)))[2:] == (state, action)


@pytest.mark.parametrize(
    ("facts", "remark"),
    [
        ({"best_step": 47, "checkpoint_step": 40}, "; its newest checkpoint has step 40, so a retry repeats 7 steps"),
        ({"best_step": 40, "checkpoint_step": 40}, ""),
        pytest.param({"best_step": 47}, "", id="the script saves its own state"),
    ],
)
def test_a_cancelled_or_failed_job_names_the_steps_that_it_did_not_save(facts: dict[str, Any], remark: str) -> None:
    decision = decide(job(S.CANCELLING, **CANCEL, **facts), attempt(A.REMOVING, outcome=Outcome.STOPPED), ABSENT, removed=True)
    assert decision.job.message == f"cancelled on request{remark}"
    failed = attempt(A.REMOVING, outcome=Outcome.FAILED, reason="UserError", message="a typo")
    assert decide(job(S.RUNNING, **facts), failed, ABSENT, removed=True).job.message == f"a typo{remark}"


@pytest.mark.parametrize(
    ("facts", "state"),
    [
        pytest.param(SUSPEND, A.ENDING, id="suspend"),
        pytest.param(SUSPEND | {"unreachable_since": NOW - SAVE_STALL_S}, A.REMOVING, id="silent for long"),
        pytest.param(SUSPEND | {"spec": spec(timeouts={"run_hours": 1}), "started_at": NOW - 7200}, A.REMOVING, id="its time is over"),
        pytest.param(SUSPEND | {"suspended_by": "olga"}, A.REMOVING, id="by an operator"),
        pytest.param(CANCEL, A.REMOVING, id="cancel"),
    ],
)
def test_only_a_suspend_waits_for_storage_without_a_deadline(facts: dict[str, Any], state: A) -> None:
    decision = decide(replace(running(), reason="StorageUnavailable", **facts), ENDING_ATTEMPT, replace(SILENT, in_state_s=7200.0))
    assert decision.attempt.state is state


@pytest.mark.parametrize(
    ("reason", "first_s", "last_s", "waits", "must_leave"),
    [
        pytest.param("StorageUnavailable", EXCUSED_S - 1, 1, True, False, id="a wait within the limit"),
        pytest.param("StorageUnavailable", EXCUSED_S + 1, EXCUSED_S, True, True, id="one long wait"),
        pytest.param("StorageUnavailable", EXCUSED_S + 1, 1, False, False, id="the storage is back"),
        pytest.param("Training", EXCUSED_S + 1, BREAK_S - 1, True, True, id="repeated outages without a break"),
        pytest.param("Training", EXCUSED_S + 1, BREAK_S, True, False, id="a new outage"),
    ],
)
def test_a_job_that_cannot_save_for_too_long_must_leave_its_nodes(
    reason: str, first_s: float, last_s: float, waits: bool, must_leave: bool
) -> None:
    before = replace(running(), reason=reason, scheduling=SchedulingStatus(unable_to_save=(NOW - first_s, NOW - last_s)))
    assert has_overstayed(decide(before, attempt(), group_view(waits_for_storage=waits)).job, NOW) is must_leave
