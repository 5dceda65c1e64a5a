"""Each lifecycle rule: observation -> job state, reason, attempt state and action."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from orchestrator.jobs.model.actions import CreateGroup
from orchestrator.jobs.model.entities import AbsenceKind, Attempt, GroupAbsence, GroupView, Job
from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.model.states import JobState as S
from orchestrator.jobs.model.states import Stop, StopCause
from orchestrator.jobs.rules.lifecycle.inactive_jobs import place_job
from orchestrator.jobs.rules.lifecycle.lost_attempts import count_budget_use
from orchestrator.jobs.rules.lifecycle.stopping import record_takedown
from orchestrator.jobs.rules.lifecycle.transitions import START_MARGIN_S, decide_job
from orchestrator.scheduling.model import JobPlacement
from tests.orchestrator.decisions import (
    CANCEL,
    END,
    END_TO_RESUME,
    ENDING_ATTEMPT,
    GONE,
    REMOVE,
    SUSPEND,
    decide,
    ended_view,
    running,
    summarize,
)
from tests.orchestrator.make import ABSENT, NOW, ROOTS, SILENT, UNKNOWN, attempt, group_view, job, spec
from workers.contract.messages import (
    CheckpointRecord,
    Failure,
    FailureClass,
    GroupEvent,
    GroupPhase,
    Incident,
    NodePlace,
    Outcome,
    RankReport,
    RankState,
)

PHASES = [
    (GroupPhase.PLACING, S.STARTING, "Starting"),
    (GroupPhase.WARMING, S.STARTING, "Starting"),
    (GroupPhase.STARTING, S.STARTING, "Starting"),
    (GroupPhase.RUNNING, S.RUNNING, "Training"),
    (GroupPhase.RECOVERING, S.RECOVERING, "Recovering"),
    (GroupPhase.ENDING, S.STARTING, "Starting"),
]


@pytest.mark.parametrize(("phase", "state", "reason"), PHASES)
def test_a_group_phase_shows_as_a_job_state(phase: GroupPhase, state: S, reason: str) -> None:
    decision = decide(job(S.STARTING, reason="Starting", attempt=1), attempt(A.PLANNED), group_view(phase))
    assert summarize(decision) == (state, reason, A.ACTIVE)


STARTING, RUNNING, CANCEL_ASKED, UNREACHABLE = (
    job(S.STARTING, attempt=1),
    running(),
    running(**CANCEL),
    running(unreachable_since=NOW - 3600),
)
PLANNED, ACTIVE = attempt(A.PLANNED), attempt()
CANCELLING, TRAINING, REMOVING = (S.CANCELLING, "Stopping"), (S.RUNNING, "Training"), (A.REMOVING, REMOVE)
SUSPENDING = (S.RUNNING, "Stopping")
# Columns: id, job, its last attempt, view of its group, whether the group was removed, expected ``summarize(decision)``.
RULES: list[tuple[str, Job, Attempt | None, GroupView | None, bool, tuple[Any, ...]]] = [
    ("cancel while it waits", job(stop=Stop(StopCause.CANCEL)), None, None, False, (S.CANCELLED, "Cancelled", None)),
    ("cancel between attempts", job(**CANCEL), attempt(A.ENDED), None, False, (S.CANCELLED, "Cancelled", A.ENDED)),
    ("a queued job keeps waiting", job(), None, None, False, (S.PENDING, "Queued", None)),
    ("the group is not there yet", STARTING, PLANNED, ABSENT, False, (S.STARTING, "Queued", A.PLANNED, "create")),
    ("half of the group is there", STARTING, PLANNED, SILENT, False, (S.STARTING, "Queued", A.PLANNED, "create")),
    ("Ray is away while the group is created", STARTING, PLANNED, UNKNOWN, False, (S.STARTING, "Queued", A.PLANNED)),
    ("a new coordinator", RUNNING, ACTIVE, group_view(GroupPhase.WARMING), False, (S.RECOVERING, "Recovering", A.ACTIVE)),
    ("an old report is ignored", running(), attempt(report_version=9), group_view(GroupPhase.WARMING), False, (*TRAINING, A.ACTIVE)),
    ("old reports for an hour", UNREACHABLE, attempt(report_version=9), group_view(), False, (S.RUNNING, "Unreachable", A.ACTIVE)),
    ("silent: left alone", RUNNING, ACTIVE, SILENT, False, (*TRAINING, A.ACTIVE)),
    ("silent for an hour: left alone", UNREACHABLE, ACTIVE, SILENT, False, (S.RUNNING, "Unreachable", A.ACTIVE)),
    ("Ray away for an hour: left alone", UNREACHABLE, ACTIVE, UNKNOWN, False, (S.RUNNING, "Unreachable", A.ACTIVE)),
    ("absent once: looked at again", RUNNING, ACTIVE, ABSENT, False, (*TRAINING, A.ACTIVE)),
    ("absent for long: lost", running(), ACTIVE, GONE, False, (S.RECOVERING, "Recovering", *REMOVING)),
    ("succeeded, still there", RUNNING, ACTIVE, ended_view(Outcome.SUCCEEDED), False, (*TRAINING, *REMOVING)),
    ("lost, says the coordinator", RUNNING, ACTIVE, ended_view(Outcome.LOST), False, (S.RECOVERING, "Recovering", *REMOVING)),
    ("stopped without a request", RUNNING, ACTIVE, ended_view(Outcome.STOPPED), False, (S.RECOVERING, "Recovering", *REMOVING)),
    ("cancel", CANCEL_ASKED, ACTIVE, group_view(), False, (*CANCELLING, A.ENDING, END)),
    ("cancel of a group that was never made", job(S.STARTING, **CANCEL), PLANNED, ABSENT, False, (*CANCELLING, *REMOVING)),
    ("cancel of a silent group", CANCEL_ASKED, ACTIVE, SILENT, False, (*CANCELLING, A.ENDING, END)),
    ("cancelled, but it had succeeded", CANCEL_ASKED, ACTIVE, ended_view(Outcome.SUCCEEDED), False, (*TRAINING, *REMOVING)),
    ("cancelled while a lost one is removed",
     CANCEL_ASKED, attempt(A.REMOVING, outcome=Outcome.LOST), ABSENT, True, (*CANCELLING, *REMOVING)),
    ("suspend while it waits", job(stop=Stop(StopCause.SUSPEND)), None, None, False, (S.SUSPENDED, "Suspended", None)),
    ("suspend between attempts", job(**SUSPEND), attempt(A.ENDED), None, False, (S.SUSPENDED, "Suspended", A.ENDED)),
    ("a suspended job stays suspended", job(S.SUSPENDED, **SUSPEND), attempt(A.ENDED), None, False, (S.SUSPENDED, "Suspended", A.ENDED)),
    ("suspended, resumed", job(S.SUSPENDED, attempt=1), attempt(A.ENDED), None, False, (S.PENDING, "Queued", A.ENDED)),
    ("suspended, cancelled", job(S.SUSPENDED, **CANCEL), attempt(A.ENDED), None, False, (S.CANCELLED, "Cancelled", A.ENDED)),
    ("suspend", running(**SUSPEND), ACTIVE, group_view(), False, (*SUSPENDING, A.ENDING, END_TO_RESUME)),
    ("suspend of a group that recovers", job(S.RECOVERING, **SUSPEND), ACTIVE, group_view(GroupPhase.RECOVERING), False,
     (S.RECOVERING, "Stopping", A.ENDING, END_TO_RESUME)),
    ("suspend of a group that was never made", job(S.STARTING, **SUSPEND), PLANNED, ABSENT, False,
     (S.STARTING, "Stopping", *REMOVING)),
    ("suspend of a silent group", running(**SUSPEND), ACTIVE, SILENT, False, (*SUSPENDING, A.ENDING, END_TO_RESUME)),
    ("resumed while it is being suspended",
     RUNNING, ENDING_ATTEMPT, group_view(GroupPhase.ENDING), False, (*SUSPENDING, A.ENDING, END_TO_RESUME)),
    ("cancelled while it is being suspended",
     CANCEL_ASKED, ENDING_ATTEMPT, group_view(GroupPhase.ENDING), False, (*CANCELLING, A.ENDING, END)),
    ("its group ended, for a suspension", running(**SUSPEND), ENDING_ATTEMPT, ended_view(Outcome.STOPPED), False, (*TRAINING, *REMOVING)),
    ("its group is lost during a suspend", running(**SUSPEND), ACTIVE, ended_view(Outcome.LOST), False, (*TRAINING, *REMOVING)),
    ("its group succeeds during a suspend",
     running(**SUSPEND), ENDING_ATTEMPT, ended_view(Outcome.SUCCEEDED), False, (*TRAINING, *REMOVING)),
    ("a run that is over its time", running(spec=spec(timeouts={"run_hours": 0.01})), attempt(), group_view(), False,
     (S.RUNNING, "RunTimeout", A.ENDING, END)),
    ("removal is not complete", running(), attempt(A.REMOVING), ABSENT, False, (*TRAINING, *REMOVING)),
    ("removed, but a late call made it again", running(), attempt(A.REMOVING), group_view(), True, (*TRAINING, *REMOVING)),
    ("a final job whose attempt was left", job(S.FAILED, attempt=1), attempt(), group_view(), False, (S.FAILED, "Queued", *REMOVING)),
]  # fmt: skip


@pytest.mark.parametrize(("before", "last", "view", "removed", "expected"), [row[1:] for row in RULES], ids=[row[0] for row in RULES])
def test_an_observation_decides_the_next_states_and_actions(
    before: Job, last: Attempt | None, view: GroupView | None, removed: bool, expected: tuple[Any, ...]
) -> None:
    assert summarize(decide(before, last, view, removed)) == expected


LOST = {"outcome": Outcome.LOST, "reason": "NodeLost", "message": "a node is gone"}
INFRA = tuple(Failure(NOW - n, FailureClass.INFRASTRUCTURE, "signal", "signal", 1) for n in range(3))
OLD_FAILURES = tuple(replace(f, at=NOW - 90_000) for f in INFRA)
STOPPED = {"outcome": Outcome.STOPPED, "reason": "Stopping", "message": "ended on request"}
BUDGET_OF_2 = spec(restart={"max_infrastructure": 2})
# Columns: id, job, how its attempt ended, expected job state and reason.
AFTER_REMOVAL = [
    ("succeeded", running(), {"outcome": Outcome.SUCCEEDED}, S.SUCCEEDED, "Completed"),
    ("succeeded although cancel was asked", job(S.CANCELLING, **CANCEL), {"outcome": Outcome.SUCCEEDED}, S.SUCCEEDED, "Completed"),
    ("failed", running(), {"outcome": Outcome.FAILED, "reason": "UserError"}, S.FAILED, "UserError"),
    ("cancelled", job(S.CANCELLING, **CANCEL), {"outcome": Outcome.STOPPED}, S.CANCELLED, "Cancelled"),
    ("cancelled, and failed at the SIGTERM", job(S.CANCELLING, **CANCEL), {"outcome": Outcome.FAILED}, S.CANCELLED, "Cancelled"),
    ("cancelled and lost", job(S.CANCELLING, **CANCEL), LOST, S.CANCELLED, "Cancelled"),
    ("failed before the cancel", running(**CANCEL), {"outcome": Outcome.FAILED, "reason": "UserError"}, S.FAILED, "UserError"),
    (
        "ran too long",
        running(spec=spec(timeouts={"run_hours": 1}), stop=Stop(StopCause.RUN_TIMEOUT)),
        {"outcome": Outcome.STOPPED, "reason": "RunTimeout"},
        S.FAILED,
        "RunTimeout",
    ),
    ("suspended", running(**SUSPEND), STOPPED, S.SUSPENDED, "Suspended"),
    ("suspended, and resumed meanwhile", running(), STOPPED, S.PENDING, "Queued"),
    ("suspended, and cancelled meanwhile", job(S.CANCELLING, **CANCEL), STOPPED, S.CANCELLED, "Cancelled"),
    ("suspended without an answer", running(**SUSPEND), {"reason": "Stopping"}, S.SUSPENDED, "Suspended"),
    ("lost, and not relaunched", running(**SUSPEND), LOST, S.SUSPENDED, "Suspended"),
    ("lost, budget spent, during a suspend", running(spec=BUDGET_OF_2, failures=INFRA, **SUSPEND), LOST, S.SUSPENDED, "Suspended"),
    ("no answer, budget spent", running(spec=BUDGET_OF_2, failures=INFRA, **SUSPEND), {"reason": "Stopping"}, S.SUSPENDED, "Suspended"),
    ("suspended, whatever the budget", running(spec=BUDGET_OF_2, failures=INFRA, **SUSPEND), STOPPED, S.SUSPENDED, "Suspended"),
    ("succeeded before it was suspended", running(**SUSPEND), {"outcome": Outcome.SUCCEEDED}, S.SUCCEEDED, "Completed"),
    ("failed before it was suspended", running(**SUSPEND), {"outcome": Outcome.FAILED, "reason": "UserError"}, S.FAILED, "UserError"),
    ("lost", running(), LOST, S.PENDING, "Recovering"),
    ("lost, restarts forbidden", running(spec=spec(restart={"enabled": False})), LOST, S.FAILED, "BudgetSpent"),
    ("suspended, restarts forbidden", running(spec=spec(restart={"enabled": False}), **SUSPEND), STOPPED, S.FAILED, "BudgetSpent"),
    ("lost, budget spent", running(spec=BUDGET_OF_2, failures=INFRA), LOST, S.PENDING, "Recovering"),
]


@pytest.mark.parametrize(("before", "facts", "state", "reason"), [row[1:] for row in AFTER_REMOVAL], ids=[row[0] for row in AFTER_REMOVAL])
def test_a_job_continues_only_after_its_old_group_is_gone(before: Job, facts: dict[str, Any], state: S, reason: str) -> None:
    last = attempt(A.REMOVING, ended_at=NOW - 5, **facts)
    before = replace(before, state=S.RECOVERING if facts is LOST and before.state is S.RUNNING else before.state)
    assert decide(before, last, ABSENT, removed=False).attempt == last
    decision = decide(before, last, ABSENT, removed=True)
    assert (decision.job.state, decision.job.reason, decision.attempt and decision.attempt.state) == (state, reason, A.ENDED)
    assert decision.actions == ()
    assert decision.job.ended_at == (None if not state.final else NOW if reason in ("Cancelled", "RunTimeout") else NOW - 5)
    assert decision.job.suspended_at == (NOW if state is S.SUSPENDED else None)


@pytest.mark.parametrize(
    ("stalled", "reason", "failures", "pause_s"),
    [
        (3, "CannotStart", (), None),
        (4, "CannotStart", (), 5),
        (5, "StorageUnavailable", (), 10),
        (5000, "NodeLost", (), 900),
        (0, "BudgetSpent", (), 5),
        (2, "BudgetSpent", (), 20),
        (0, "NodeLost", INFRA, 5),
        (0, "NodeLost", INFRA[:2], None),
        (0, "NodeLost", OLD_FAILURES, None),
    ],
)
def test_a_job_without_progress_waits_longer_each_time(stalled: int, reason: str, failures: Any, pause_s: float | None) -> None:
    before = job(S.RECOVERING, stalled=stalled, spec=BUDGET_OF_2, failures=failures)
    lost = attempt(A.REMOVING, **LOST | {"reason": reason})
    after = decide(before, lost, ABSENT, removed=True).job
    assert (after.state, after.reason, after.scheduling.retry_at) == (S.PENDING, "Recovering", pause_s and NOW + pause_s)
    assert ("a node is gone. The next try is on" in after.message) == bool(pause_s)
    trial = replace(before, spec=spec(restart={"max_infrastructure": 2}, trial={"steps": 5}))
    assert decide(trial, lost, ABSENT, removed=True).job.state is (S.FAILED if pause_s else S.PENDING)


@pytest.mark.parametrize("fields", [{}, {"trial": {"steps": 5}}, {"restart": {"enabled": False}}])
def test_a_job_whose_unix_user_is_refused_waits_for_an_admin_and_tries_again(fields: dict[str, Any]) -> None:
    lost = attempt(A.REMOVING, **LOST | {"reason": "UnixUserRefused"})
    after = decide(job(S.RECOVERING, stalled=4, spec=spec(**fields), started_at=None), lost, ABSENT, removed=True).job
    assert (after.state, after.reason, after.scheduling.retry_at) == (S.PENDING, "NeedsAction", NOW + 5)


@pytest.mark.parametrize(("left_s", "goes_on"), [(1, True), (900, True), (0, False), (3600, False)])
def test_a_pause_ends_in_time_or_if_the_clock_jumps_back(left_s: float, goes_on: bool) -> None:
    before = job(scheduling=replace(job().scheduling, retry_at=NOW + left_s))
    after = decide(before, attempt(A.ENDED, **LOST), None).job
    assert (after.scheduling.retry_at, after.look_again_at) == ((NOW + left_s,) * 2 if goes_on else (None, NOW))


@pytest.mark.parametrize(
    ("best", "prior", "started", "stalled"),
    [(10, 5, NOW, 0), (5, 5, NOW, 2), (10, None, NOW, 0), (None, None, NOW, 0), (None, None, None, 2)],
    ids=["gained", "none gained", "first steps", "a script without steps that ran", "never ran"],
)
def test_losses_without_a_step_gained_are_counted(best: int | None, prior: int | None, started: float | None, stalled: int) -> None:
    lost = attempt(prior_best_step=prior, started_at=started)
    assert decide(running(best_step=best, stalled=1), lost, GONE).job.stalled == stalled


def test_a_vanished_group_leaves_an_incident_that_its_successor_closes() -> None:
    decision = decide(running(step=6, best_step=7), attempt(), GONE)
    (incident,) = decision.incidents
    assert (incident.cause, incident.action, incident.at, incident.last_step) == ("node_lost", "relaunch", NOW - 3, 7)
    assert decision.job.open_incidents == (incident,)
    assert [f.cause for f in decision.job.failures] == ["node_lost"]
    trains = group_view(attempt=2, started_at=NOW + 9, resumed_step=5, restored_from=Source.STORAGE, step=6, best_step=7)
    later = decide(replace(decision.job, state=S.STARTING, attempt=2), attempt(number=2), trains, now=NOW + 10)
    (closed,) = later.incidents
    assert (closed.recovered_at, closed.resumed_step, closed.lost_steps, closed.restored_from) == (NOW + 9, 5, 2, Source.STORAGE)
    assert closed.recovery_seconds == 9 + 3
    assert later.job.open_incidents == ()


def test_earlier_losses_and_planned_stops_do_not_fail_a_job_that_made_progress() -> None:
    before = running(attempt=4, best_step=9000, stalled=3)
    trained = attempt(number=4, prior_best_step=10)
    down = record_takedown(before, trained, NOW)
    assert down is not None
    again = decide(down.job, down.attempt, ABSENT, removed=True)
    assert (again.job.state, again.job.stalled) == (S.PENDING, 0)
    idle = attempt(A.REMOVING, number=5, prior_best_step=9000, outcome=Outcome.LOST, reason="Stopping")
    rests = decide(running(**SUSPEND | {"attempt": 5}, best_step=9000, stalled=3), idle, ABSENT, removed=True)
    assert (rests.job.state, rests.job.stalled) == (S.SUSPENDED, 3)


def test_a_group_that_vanishes_in_a_recovery_leaves_the_record_of_the_failure_as_it_was() -> None:
    failure = Incident("job-aaaaaaaaaaaa", 1, 2, NOW - 9, "exception", FailureClass.USER, "it raised", "restart_in_place", excerpt="why")
    decision = decide(running(open_incidents=(failure,)), attempt(generation=2), GONE)
    (lost,) = decision.incidents
    assert (lost.cause, lost.generation) == ("node_lost", 3)
    assert decision.job.open_incidents == (failure, lost)


@pytest.mark.parametrize(("all_ranks_ended", "reason"), [(True, "Queued"), (False, "Unreachable")])
def test_after_down_a_job_waits_only_if_old_ranks_may_run(all_ranks_ended: bool, reason: str) -> None:
    last = attempt(A.REMOVING, outcome=Outcome.STOPPED, reason="TakenDown")
    last = replace(last, intake=replace(last.intake, all_ranks_ended=all_ranks_ended))
    before = replace(running(), state=S.RECOVERING, stop=Stop(StopCause.TAKEDOWN), spec=spec(resources={"nodes": 2}))
    new_ray = replace(ABSENT, absence=GroupAbsence(AbsenceKind.RAY))
    assert decide_job(before, last, new_ray, True, NOW, ROOTS).job.reason == reason


@pytest.mark.parametrize(
    ("last", "view"), [(attempt(A.PLANNED), SILENT), (attempt(A.PLANNED), ABSENT), (attempt(), group_view(GroupPhase.PLACING))]
)
def test_a_group_that_never_gets_ready_is_placed_again(last: Attempt, view: GroupView) -> None:
    limit_s = 600 + START_MARGIN_S
    assert decide(job(S.STARTING, attempt=1), last, replace(view, in_state_s=limit_s - 1)).job.state is S.STARTING
    decision = decide(job(S.STARTING, attempt=1), last, replace(view, in_state_s=limit_s))
    assert summarize(decision) == (S.RECOVERING, "Recovering", A.REMOVING, REMOVE)
    assert decision.attempt is not None
    assert decision.attempt.reason == "CannotStart"
    assert [f.cause for f in decision.job.failures] == ["cannot_start"]


def test_a_report_is_taken_in_once() -> None:
    checkpoint = CheckpointRecord("job-aaaaaaaaaaaa", 1, 3, 40, "/c/40", 1, 1, 1, NOW, 0.1)
    incident = Incident("job-aaaaaaaaaaaa", 1, 2, NOW, "signal", FailureClass.INFRASTRUCTURE, "killed", "restart_in_place")
    view = group_view(
        generation=3, step=41, best_step=44, metrics={"loss": 0.5}, failures=INFRA[:1], incidents=(incident,), checkpoints=(checkpoint,),
        events=(GroupEvent(1, NOW, "Failure", "rank 1 was killed", 2, 1),), pruned=("/c/10",), started_at=NOW - 30,
    )  # fmt: skip
    decision = decide(running(best_step=43, failures=INFRA[1:2]), attempt(), view)
    assert (decision.job.step, decision.job.best_step, decision.job.generation, decision.job.restarts) == (41, 44, 3, 3)
    assert decision.job.metrics == {"loss": 0.5}
    assert decision.job.failures == (INFRA[1], INFRA[0])
    assert (decision.incidents, decision.checkpoints, decision.pruned) == ((incident,), (checkpoint,), ("/c/10",))
    assert [(e.source, e.source_seq, e.rank) for e in decision.events] == [("attempt-1", 1, 1)]
    assert not decide(decision.job, decision.attempt, view).changed


def test_an_outcome_counts_whatever_its_version() -> None:
    view = ended_view(Outcome.SUCCEEDED, version=2, best_step=50)
    decision = decide(running(best_step=40), attempt(report_version=9), view)
    assert (decision.job.best_step, decision.attempt and decision.attempt.state) == (50, A.REMOVING)


def test_a_new_attempt_continues_the_counts() -> None:
    before = job(attempt=1, generation=4, best_step=30, failures=INFRA, spec=spec(bundle="a" * 64, timeouts={"hang_s": 9, "silence_s": 7}))
    decision = place_job(before, attempt(A.ENDED), JobPlacement((NodePlace(0, "n7"),)), NOW, ROOTS)
    assert summarize(decision) == (S.STARTING, "Starting", A.PLANNED, "create")
    (create,) = decision.actions
    assert isinstance(create, CreateGroup)
    made = create.spec
    assert (made.attempt, made.first_generation, made.prior_failures, made.prior_best_step) == (2, 5, INFRA, 30)
    assert (made.storage_url, made.bundle_url, made.timeouts.hang_s, made.timeouts.silence_s) == (
        f"/storage/jobs/{before.id}",
        f"/storage/bundles/{'a' * 64}.zip",
        9,
        7,
    )


def test_two_attempts_at_once_are_impossible() -> None:
    with pytest.raises(AssertionError, match="has not ended"):
        place_job(job(attempt=1), attempt(A.REMOVING), JobPlacement(()), NOW, ROOTS)


def test_each_budget_reports_its_own_failures() -> None:
    kinds = [FailureClass.USER, FailureClass.INFRASTRUCTURE, FailureClass.UNKNOWN, FailureClass.OUT_OF_MEMORY]
    failures = (*(Failure(NOW - 60, k, "x", "x", 1) for k in kinds), Failure(NOW - 90_000, FailureClass.USER, "x", "old", 1))
    reported = count_budget_use(job(failures=failures, spec=spec(restart={"max_user_errors": 2, "max_infrastructure": 9})), NOW)
    assert reported == {
        FailureClass.USER: (1, 2),
        FailureClass.OUT_OF_MEMORY: (1, 3),
        FailureClass.DISK_FULL: (0, 3),
        FailureClass.INFRASTRUCTURE: (2, 9),
    }


def test_a_run_that_has_finished_is_not_over_its_time() -> None:
    finished = RankReport(0, 0, "n1", 0, 0, 71, RankState.EXITED, exit_code=0)
    limited = running(spec=spec(timeouts={"run_hours": 1.0}), started_at=NOW - 3601)
    decision = decide(limited, attempt(report_version=4), group_view(ranks=(finished,)))
    assert (decision.job.state, decision.attempt and decision.attempt.state, decision.actions) == (S.RUNNING, A.ACTIVE, ())
