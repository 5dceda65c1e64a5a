"""When jobs will end, and when KeepStep gives no number."""

from typing import Any

import pytest

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.pace import HALF_LIFE_S, JobPace
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from orchestrator.scheduling.rules.end_time import estimated_end
from tests.orchestrator.make import NOW, job, spec
from workers.contract.messages import Bucket, Timesheet


def sheet(steps: int, **seconds: float) -> Timesheet:
    return Timesheet({Bucket(name): value for name, value in seconds.items()}, steps=steps + 1)


ONE_STEP_PER_S = JobPace().after(1, 2, sheet(100, startup=500, first_step=60, productive=70, data_wait=20, between_steps=10))


def running(goal: int | None = 1000, name: str = "a", **changes: Any) -> Job:
    facts = {"spec": spec(success={"steps": goal}), "step": 100, "pace": ONE_STEP_PER_S, "attempt": 1, "started_at": NOW} | changes
    return job(facts.pop("state", JobState.RUNNING), name, **facts)


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        (running(), 900),
        (running(pace=ONE_STEP_PER_S.after(2, 2, sheet(100, productive=100, recovery=15, repeated_steps=5))), 990),
        (running(spec=spec(success={"steps": 1000}, timeouts={"run_hours": 0.1})), 360),
        (running(100_100, pace=ONE_STEP_PER_S.after(2, 0, sheet(0, recovery=600))), 106_000),
        (running(None), None),
        (running(50), None),
        (running(10**9), None),
        (running(pace=JobPace().after(1, 2, sheet(2, productive=2))), None),
        (running(unreachable_since=NOW), None),
        (running(stop=Stop(StopCause.CANCEL)), None),
        (running(state=JobState.SUSPENDED), None),
    ],
)
def test_the_end_is_estimated_only_for_a_training_job_with_a_goal_and_a_pace(given: Job, seconds: float | None) -> None:
    at = estimated_end(given, NOW)
    assert (at and round(at - NOW)) == seconds


def test_the_pace_follows_a_change_of_speed_or_size() -> None:
    fast = JobPace().after(1, 2, sheet(10**6, productive=10**6))
    hours = int(20 * HALF_LIFE_S)
    assert fast.after(1, 2, sheet(10**6 + hours // 2, productive=10**6 + hours)).seconds_for(1) == pytest.approx(2, rel=0.01)
    short = JobPace().after(1, 2, sheet(100, productive=100))
    assert short.after(1, 1, sheet(150, productive=200)).seconds_for(1) == pytest.approx(2, rel=0.02)
    assert fast.after(1, 2, sheet(10**6 + 1, productive=10**6 + 1, between_steps=7200)).seconds_for(1) == pytest.approx(1.0072)


def test_an_older_timesheet_changes_nothing() -> None:
    assert ONE_STEP_PER_S.after(1, 2, sheet(10, productive=10)) == ONE_STEP_PER_S
