"""Each report repeats the whole attempt. Every record is saved once, regardless of clocks, and no incident stays open."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from orchestrator.jobs.rules.lifecycle.transitions import decide_job
from tests.orchestrator.make import NOW, ROOTS, absent, attempt, group_view, job, spec
from workers.contract.messages import (
    TERM_NUMBERS,
    CheckpointCheck,
    CheckpointRecord,
    FailureClass,
    GroupEvent,
    GroupPhase,
    Incident,
    Outcome,
    ResumeResult,
)
from workers.policy.model.group import KEPT_INCIDENTS


class TrainingJob:
    """A job that trains, and what its coordinator's reports, each newer than the one before, have saved."""

    def __init__(self) -> None:
        self.job: Job = job(JobState.RUNNING, attempt=1, started_at=NOW - 40, generation=2)
        self.attempt: Attempt = attempt(generation=2)

    def report(self, phase: GroupPhase = GroupPhase.RUNNING, **changes: Any) -> JobUpdate:
        view = group_view(phase, version=self.attempt.report_version + 1, **changes)
        step = decide_job(self.job, self.attempt, view, False, NOW, ROOTS)
        assert step.attempt is not None
        self.job, self.attempt = step.job, step.attempt
        return step


def checkpoint(step: int, at: float) -> CheckpointRecord:
    return CheckpointRecord("job-aaaaaaaaaaaa", 1, 0, step, f"/c/{step}", 10, 1, 1, at, 1.0)


def incident(generation: int, recovered_at: float | None = None) -> Incident:
    failure = Incident(
        "job-aaaaaaaaaaaa", 1, generation, NOW, "signal", FailureClass.UNKNOWN, "x", "restart_in_place", recovered_at=recovered_at
    )
    return replace(failure, verification=Verification.EXACT) if recovered_at else failure


def test_checkpoints_of_an_earlier_clock_are_saved_too() -> None:
    training = TrainingJob()
    first, second, third = checkpoint(10, NOW), checkpoint(20, NOW + 9), checkpoint(30, NOW - 3600)
    checks = tuple(CheckpointCheck(c.url, c.committed_at + 1, None) for c in (first, second, third))
    step = training.report(checkpoints=(first, second), checks=checks[:2])
    assert (step.checkpoints, step.checks) == ((first, second), checks[:2])
    step = training.report(checkpoints=(first, second, third), checks=checks)
    assert (step.checkpoints, step.checks) == ((third,), checks[2:])
    step = training.report(checkpoints=(second, third), checks=checks[1:])
    assert (step.checkpoints, step.checks) == ((), ())


def test_incidents_of_failures_in_a_row_end_when_a_later_generation_trains() -> None:
    training = TrainingJob()
    for generation in (3, 4, 5):
        failed = tuple(incident(g) for g in range(2, generation))
        training.report(GroupPhase.RECOVERING, generation=generation, incidents=failed)
    ended = tuple(incident(g, NOW + 3) for g in (2, 3, 4))
    assert training.report(generation=5, incidents=ended).incidents == ended
    assert training.report(generation=5, incidents=ended).incidents == ended[2:]


def test_each_event_of_a_coordinator_is_saved_once() -> None:
    training, term = TrainingJob(), 7 * TERM_NUMBERS

    def report(*numbers: int) -> list[tuple[str, str]]:
        events = tuple(GroupEvent(term + n, NOW, "Recovered", str(n)) for n in numbers)
        return [(e.reason, e.message) for e in training.report(events=events).events if e.reason in ("Recovered", "Notice")]

    assert report(0, 1) == [("Recovered", "0"), ("Recovered", "1")]
    assert report(0, 1, 2) == [("Recovered", "2")]
    assert report(9, 10) == [("Recovered", "9"), ("Recovered", "10")]
    assert report(9, 10) == []
    term += TERM_NUMBERS  # a new coordinator; the last events of the old one were never received
    assert report(0) == [("Recovered", "0")]


def test_after_a_rollback_the_job_continues_from_the_older_checkpoint() -> None:
    """The coordinator leaves out newer checkpoints that are damaged or have metrics that were not finite."""
    training = TrainingJob()
    training.report(checkpoint_step=200, best_step=200)
    training.report(checkpoint_step=120, best_step=200)
    assert training.job.stored_step == 120
    training.report(best_step=200)  # a new attempt has committed nothing yet
    assert training.job.stored_step == 120


def test_counted_steps_outlive_a_lost_attempt() -> None:
    training = TrainingJob()
    training.report(GroupPhase.ENDED, counted_step=40, outcome=Outcome.LOST)
    training.job, training.attempt = replace(training.job, attempt=2), attempt(number=2)
    assert build_group_spec(training.job, training.attempt, ROOTS).prior_counted_step == 40
    (closed,) = training.report(attempt=2, counted_step=41, started_at=NOW + 9).incidents
    assert (closed.lost_steps, closed.recovery_seconds) == (None, 9)


def test_a_crash_loop_saves_every_incident_but_does_not_grow_the_job() -> None:
    training = TrainingJob()
    incidents = tuple(incident(generation) for generation in range(2, 2 * KEPT_INCIDENTS))
    for one in incidents:
        assert training.report(GroupPhase.RECOVERING, generation=one.generation, incidents=(one,)).incidents == (one,)
    assert training.job.open_incidents == (incidents[0], *incidents[1 - KEPT_INCIDENTS :])


def test_a_late_verdict_reaches_all_incidents_of_its_resume() -> None:
    training = TrainingJob()
    verified = tuple(incident(generation, NOW + 3) for generation in (2, 3, 4))
    waiting = tuple(replace(each, verification=None) for each in verified)
    assert training.report(generation=5, incidents=waiting).incidents == waiting
    assert training.report(generation=5, incidents=verified).incidents == verified
    assert training.attempt.intake.awaiting_verdict == ()


def test_a_lost_attempt_gets_the_verdict_of_the_next_one() -> None:
    training = TrainingJob()
    training.report(GroupPhase.ENDED, best_step=40, outcome=Outcome.LOST)
    training.job, training.attempt = replace(training.job, attempt=2), attempt(number=2)
    for verdict in (None, Verification.DIFFERS):
        resumes = (ResumeResult(3, verdict, "why"),)
        (closed,) = training.report(attempt=2, resumed_step=37, started_at=NOW + 9, resumes=resumes).incidents
        assert (closed.verification, closed.verification_detail, closed.lost_steps) == (verdict, "why", 3)


def test_a_verdict_that_cannot_come_is_unverified() -> None:
    waiting = (replace(incident(2, NOW + 3), verification=None),)
    training = TrainingJob()
    training.report(generation=3, incidents=waiting)
    removing = replace(training.attempt, state=AttemptState.REMOVING)
    (ended,) = decide_job(training.job, removing, absent(for_s=3.0), True, NOW, ROOTS).incidents
    assert (ended.verification, ended.verification_detail) == ("unverified", "The job stopped before a repeated step was compared")


@pytest.mark.parametrize(
    ("mode", "verdict", "outcome", "stop"),
    [
        ("pause", Verification.DIFFERS, None, Stop(StopCause.RESUME_DIFFERS)),
        ("pause", Verification.DIFFERS, Outcome.LOST, Stop(StopCause.RESUME_DIFFERS)),
        ("pause", Verification.DIFFERS, Outcome.SUCCEEDED, None),
        ("pause", Verification.UNVERIFIED, None, None),
        ("warn", Verification.DIFFERS, None, None),
    ],
)
def test_only_a_differing_resume_in_pause_mode_stops_an_unfinished_job(
    mode: str, verdict: Verification, outcome: Outcome | None, stop: Stop | None
) -> None:
    training = TrainingJob()
    training.job = replace(training.job, spec=spec(restart={"verification": mode}))
    assert training.report(resumes=(ResumeResult(2, verdict),), outcome=outcome).job.stop == stop
