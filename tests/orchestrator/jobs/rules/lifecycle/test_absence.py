"""How the lifecycle handles groups that it cannot see: silent, unknown, lost or cut off."""

from dataclasses import replace

import pytest

from orchestrator.jobs.model.entities import AbsenceKind, Attempt, GroupAbsence, Job
from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.model.states import JobState as S
from tests.orchestrator.decisions import CANCEL, REMOVE, decide, running, summarize
from tests.orchestrator.make import NOW, SILENT, UNKNOWN, absent, attempt, group_view, job
from workers.contract.messages import Outcome


@pytest.mark.parametrize(
    ("before", "last", "missing", "ranks_end_s"),
    [
        (running(), attempt(), AbsenceKind.LOCAL_RAY, 3),
        (running(), attempt(), AbsenceKind.RAY, 75),
        (running(), attempt(), AbsenceKind.NODE, 25),
        (job(S.STARTING, attempt=1), attempt(A.PLANNED), AbsenceKind.LOCAL_RAY, 3),
        (job(S.STARTING, attempt=1), attempt(A.PLANNED), AbsenceKind.RAY, 75),
        (job(S.STARTING, attempt=1), attempt(A.PLANNED), AbsenceKind.NODE, 25),
    ],
)
def test_a_group_that_ray_has_forgotten_is_removed_once_its_ranks_must_have_ended(
    before: Job, last: Attempt, missing: AbsenceKind, ranks_end_s: float
) -> None:
    decision = decide(before, last, absent(missing))
    for seconds in (1.0, ranks_end_s - 0.1):
        decision = decide(decision.job, decision.attempt, absent(missing, seconds), now=NOW + seconds)
        assert (decision.job.state, decision.attempt and decision.attempt.state, decision.actions) == (before.state, last.state, ())
        assert last.state is A.PLANNED or decision.job.unreachable_since == NOW, "RUNNING is not said without a mark"
    decision = decide(decision.job, decision.attempt, absent(missing, ranks_end_s), now=NOW + ranks_end_s)
    assert decision.actions == (REMOVE,)
    again = decide(decision.job, decision.attempt, absent(missing, ranks_end_s + 1), removed=True, now=NOW + ranks_end_s + 1)
    assert (again.job.state, again.attempt and again.attempt.state) == (S.PENDING, A.ENDED)


@pytest.mark.parametrize(("missing", "ranks_end_s"), [(AbsenceKind.RAY, 75), (AbsenceKind.NODE, 25)])
@pytest.mark.parametrize("outcome", [Outcome.LOST, Outcome.STOPPED, Outcome.FAILED, None])
def test_removal_completes_only_when_unreachable_ranks_have_ended(
    missing: AbsenceKind, ranks_end_s: float, outcome: Outcome | None
) -> None:
    decision = decide(running(), attempt(A.REMOVING, outcome=outcome, reason="UserError"), absent(missing), removed=True)
    for seconds in (1.0, ranks_end_s - 0.1):
        decision = decide(decision.job, decision.attempt, absent(missing, seconds), now=NOW + seconds)
        assert (decision.job.state, decision.attempt and decision.attempt.state, decision.actions) == (S.RUNNING, A.REMOVING, ())
        assert decision.job.reason == "Unreachable"
    view = absent(missing, ranks_end_s)
    decision = decide(decision.job, decision.attempt, view, now=NOW + ranks_end_s)
    assert decision.actions == (REMOVE,), "once more: it may be back with what ran there"
    over = decide(decision.job, decision.attempt, view, removed=True, now=NOW + ranks_end_s + 1)
    assert over.job.state is (S.FAILED if outcome is Outcome.FAILED else S.PENDING)


def test_a_success_waits_for_no_node_that_has_left() -> None:
    done = attempt(A.REMOVING, outcome=Outcome.SUCCEEDED)
    assert decide(running(), done, absent(AbsenceKind.NODE), removed=True).job.state is S.SUCCEEDED, "all its ranks have ended"


@pytest.mark.parametrize("last", [attempt(A.PLANNED), attempt(A.ENDING)])
def test_a_cancelled_group_that_ray_has_forgotten_is_cancelled_when_its_ranks_are_over(last: Attempt) -> None:
    decision = decide(job(S.CANCELLING, **CANCEL), last, replace(absent(AbsenceKind.RAY), in_state_s=3600.0))
    assert (decision.job.state, decision.actions) == (S.CANCELLING, (REMOVE,))
    for seconds, state in ((1.0, S.CANCELLING), (74.0, S.CANCELLING), (77.0, S.CANCELLED)):
        decision = decide(decision.job, decision.attempt, absent(AbsenceKind.RAY, seconds), removed=True, now=NOW + seconds)
        assert decision.job.state is state


def test_silence_is_reported_once_and_then_cleared() -> None:
    decision = decide(running(), attempt(), SILENT)
    assert (decision.job.unreachable_since, decision.events) == (NOW, ())
    decision = decide(decision.job, decision.attempt, SILENT, now=NOW + 10)
    assert [e.reason for e in decision.events] == ["Unreachable"]
    assert "last seen Jan 15 at 08:00:00 UTC" in decision.job.message
    assert not decide(decision.job, decision.attempt, SILENT, now=NOW + 70).changed
    back = decide(decision.job, decision.attempt, group_view(), now=NOW + 71)
    assert (summarize(back), back.job.unreachable_since) == ((S.RUNNING, "Training", A.ACTIVE), None)


def test_a_job_does_not_run_forever_in_a_cluster_that_is_gone() -> None:
    away = replace(UNKNOWN, problem="ray: away since then: nobody listens")
    for seconds, state in ((0.0, S.RUNNING), (74.0, S.RUNNING), (76.0, S.RECOVERING)):
        decision = decide(running(unreachable_since=NOW - 9999), attempt(), replace(away, absence=GroupAbsence(AbsenceKind.RAY, seconds)))
        assert (decision.job.state, decision.job.reason, decision.job.unreachable_since) == (state, "Unreachable", NOW - 9999)
    assert "its ranks have ended; it is placed again when a cluster is available (ray: away" in decision.job.message
