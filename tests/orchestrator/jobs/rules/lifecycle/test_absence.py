"""How the lifecycle handles groups that it cannot see: silent, unknown, lost or cut off."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.jobs.model.entities import AbsenceKind, Attempt, GroupAbsence, Job
from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.model.states import JobState as S
from tests.orchestrator.decisions import CANCEL, REMOVE, look, running, summarize
from tests.orchestrator.make import NOW, SILENT, UNKNOWN, absent, attempt, job, seen
from workers.contract.messages import Outcome


@pytest.mark.parametrize(
    ("before", "last", "missing", "over_s"),
    [
        (running(), attempt(), AbsenceKind.LOCAL_RAY, 3),
        (running(), attempt(), AbsenceKind.RAY, 75),
        (running(), attempt(), AbsenceKind.NODE, 25),
        (job(S.STARTING, attempt=1), attempt(A.PLANNED), AbsenceKind.LOCAL_RAY, 3),
        (job(S.STARTING, attempt=1), attempt(A.PLANNED), AbsenceKind.RAY, 75),
        (job(S.STARTING, attempt=1), attempt(A.PLANNED), AbsenceKind.NODE, 25),
    ],
)
def test_a_new_ray_does_not_know_the_group_and_it_is_over_when_its_ranks_are(
    before: Job, last: Attempt, missing: AbsenceKind, over_s: float
) -> None:
    decision = look(before, last, absent(missing))
    for seconds in (1.0, over_s - 0.1):
        decision = look(decision.job, decision.attempt, absent(missing, seconds), now=NOW + seconds)
        assert (decision.job.state, decision.attempt and decision.attempt.state, decision.actions) == (before.state, last.state, ())
        assert last.state is A.PLANNED or decision.job.unreachable_since == NOW, "RUNNING is not said without a mark"
    decision = look(decision.job, decision.attempt, absent(missing, over_s), now=NOW + over_s)
    assert decision.actions == (REMOVE,)
    again = look(decision.job, decision.attempt, absent(missing, over_s + 1), removed=True, now=NOW + over_s + 1)
    assert (again.job.state, again.attempt and again.attempt.state) == (S.PENDING, A.ENDED)


@pytest.mark.parametrize(("missing", "over_s"), [(AbsenceKind.RAY, 75), (AbsenceKind.NODE, 25)])
@pytest.mark.parametrize("outcome", [Outcome.LOST, Outcome.STOPPED, Outcome.FAILED, None])
def test_removal_completes_only_when_unreachable_ranks_have_ended(missing: AbsenceKind, over_s: float, outcome: Outcome | None) -> None:
    decision = look(running(), attempt(A.REMOVING, outcome=outcome, reason="UserError"), absent(missing), removed=True)
    for seconds in (1.0, over_s - 0.1):
        decision = look(decision.job, decision.attempt, absent(missing, seconds), now=NOW + seconds)
        assert (decision.job.state, decision.attempt and decision.attempt.state, decision.actions) == (S.RUNNING, A.REMOVING, ())
        assert decision.job.reason == "Unreachable"
    view = absent(missing, over_s)
    decision = look(decision.job, decision.attempt, view, now=NOW + over_s)
    assert decision.actions == (REMOVE,), "once more: it may be back with what ran there"
    over = look(decision.job, decision.attempt, view, removed=True, now=NOW + over_s + 1)
    assert over.job.state is (S.FAILED if outcome is Outcome.FAILED else S.PENDING)


def test_a_success_waits_for_no_node_that_has_left() -> None:
    done = attempt(A.REMOVING, outcome=Outcome.SUCCEEDED)
    assert look(running(), done, absent(AbsenceKind.NODE), removed=True).job.state is S.SUCCEEDED, "all its ranks have ended"


@pytest.mark.parametrize("last", [attempt(A.PLANNED), attempt(A.ENDING)])
def test_a_cancelled_group_that_ray_has_forgotten_is_cancelled_when_its_ranks_are_over(last: Attempt) -> None:
    decision = look(job(S.CANCELLING, **CANCEL), last, replace(absent(AbsenceKind.RAY), in_state_s=3600.0))
    assert (decision.job.state, decision.actions) == (S.CANCELLING, (REMOVE,))
    for seconds, state in ((1.0, S.CANCELLING), (74.0, S.CANCELLING), (77.0, S.CANCELLED)):
        decision = look(decision.job, decision.attempt, absent(AbsenceKind.RAY, seconds), removed=True, now=NOW + seconds)
        assert decision.job.state is state


def test_silence_is_reported_once_and_then_cleared() -> None:
    decision = look(running(), attempt(), SILENT)
    assert (decision.job.unreachable_since, decision.events) == (NOW, ())
    decision = look(decision.job, decision.attempt, SILENT, now=NOW + 10)
    assert [e.reason for e in decision.events] == ["Unreachable"]
    assert "last seen Jan 15 at 08:00:00 UTC" in decision.job.message
    assert not look(decision.job, decision.attempt, SILENT, now=NOW + 70).changed
    back = look(decision.job, decision.attempt, seen(), now=NOW + 71)
    assert (summarize(back), back.job.unreachable_since) == ((S.RUNNING, "Training", A.ACTIVE), None)


def test_a_job_does_not_run_forever_in_a_cluster_that_is_gone() -> None:
    away = replace(UNKNOWN, problem="ray: away since then: nobody listens")
    for seconds, state in ((0.0, S.RUNNING), (74.0, S.RUNNING), (76.0, S.RECOVERING)):
        decision = look(running(unreachable_since=NOW - 9999), attempt(), replace(away, absence=GroupAbsence(AbsenceKind.RAY, seconds)))
        assert (decision.job.state, decision.job.reason, decision.job.unreachable_since) == (state, "Unreachable", NOW - 9999)
    assert "its ranks have ended; it is placed again when a cluster is available (ray: away" in decision.job.message
