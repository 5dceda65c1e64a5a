"""One value says why a job stops, and one table what follows from it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.model.stops import STOP_RULES, Stop, StopCause
from orchestrator.jobs.rules.lifecycle.transitions import decide_job
from tests.orchestrator.decisions import ended, look, running
from tests.orchestrator.make import ABSENT, NOW, ROOTS, attempt, job, seen, spec
from workers.contract.messages import Outcome

AT_LIMIT = Stop(StopCause.JOB_COST_LIMIT, amount=60.0)


def stop_running_job(stop: Stop) -> Job:
    update = look(running(stop=stop, spec=spec(timeouts={"run_hours": 1}), best_step=7, checkpoint_step=7), attempt(), seen())
    update = look(update.job, update.attempt, ended(Outcome.STOPPED, reason="Cancelled"))
    return look(update.job, update.attempt, ABSENT, removed=True).job


@pytest.mark.parametrize(
    ("cause", "state", "reason"),
    [
        (StopCause.CANCEL, JobState.CANCELLED, "Cancelled"),
        (StopCause.RUN_TIMEOUT, JobState.FAILED, "RunTimeout"),
        (StopCause.RESUME_DIFFERS, JobState.SUSPENDED, "Suspended"),
        (StopCause.SUSPEND, JobState.SUSPENDED, "Suspended"),
        (StopCause.TAKEDOWN, JobState.PENDING, "Queued"),
        (StopCause.OVERSTAY, JobState.PENDING, "Preempted"),
        (StopCause.JOB_COST_LIMIT, JobState.SUSPENDED, "CostLimitReached"),
        (StopCause.PROJECT_COST_LIMIT, JobState.SUSPENDED, "CostLimitReached"),
    ],
)
def test_the_cause_decides_what_becomes_of_a_running_job(cause: StopCause, state: JobState, reason: str) -> None:
    stopped = stop_running_job(Stop(cause, amount=60.0))
    assert stopped.state is state
    assert stopped.reason == reason
    assert stopped.failures == ()


def test_each_cause_has_a_rule() -> None:
    assert set(STOP_RULES) == set(StopCause)


@pytest.mark.parametrize("cause", [StopCause.TAKEDOWN, StopCause.OVERSTAY])
def test_a_job_that_is_back_in_the_queue_has_no_stop(cause: StopCause) -> None:
    assert stop_running_job(Stop(cause)).stop is None


@pytest.mark.parametrize(
    ("first", "second", "result"),
    [
        (StopCause.SUSPEND, StopCause.CANCEL, StopCause.CANCEL),
        (StopCause.CANCEL, StopCause.SUSPEND, StopCause.CANCEL),
        (StopCause.RUN_TIMEOUT, StopCause.SUSPEND, StopCause.RUN_TIMEOUT),
        (StopCause.JOB_COST_LIMIT, StopCause.SUSPEND, StopCause.SUSPEND),
        (StopCause.TAKEDOWN, StopCause.SUSPEND, StopCause.SUSPEND),
    ],
)
def test_the_weightier_cause_wins(first: StopCause, second: StopCause, result: StopCause) -> None:
    assert job(stop=Stop(first)).with_stop(Stop(second)).stop_cause is result


def test_a_reached_cost_limit_ends_the_attempt() -> None:
    update = decide_job(running(), attempt(), seen(), False, NOW, ROOTS, imposed=AT_LIMIT)
    assert update.job.stop == AT_LIMIT
    assert update.attempt.state is AttemptState.ENDING


def test_a_job_stays_suspended_while_its_cost_limit_is_reached() -> None:
    update = decide_job(stop_running_job(AT_LIMIT), attempt(AttemptState.ENDED), None, False, NOW, ROOTS, imposed=AT_LIMIT)
    assert not update.changed


def test_a_job_resumes_when_its_cost_limit_is_raised() -> None:
    resumed = look(stop_running_job(AT_LIMIT), attempt(AttemptState.ENDED), None).job
    assert resumed.state is JobState.PENDING
    assert resumed.stop is None


def test_an_attempt_ends_even_if_its_job_is_resumed_meanwhile() -> None:
    update = look(running(stop=Stop(StopCause.SUSPEND)), attempt(), seen())
    update = look(replace(update.job, stop=None), update.attempt, ended(Outcome.STOPPED, reason="Cancelled"))
    resumed = look(update.job, update.attempt, ABSENT, removed=True).job
    assert resumed.reason == "Queued"
    assert resumed.failures == ()
