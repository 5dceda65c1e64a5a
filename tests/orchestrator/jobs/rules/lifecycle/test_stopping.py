"""One value says why a job stops, and one table what follows from it."""

import pytest

from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from tests.orchestrator.decisions import decide, ended_view, running
from tests.orchestrator.make import ABSENT, attempt, group_view, job, spec
from workers.contract.messages import Outcome


def stop_running_job(stop: Stop) -> Job:
    update = decide(running(stop=stop, spec=spec(timeouts={"run_hours": 1}), best_step=7, checkpoint_step=7), attempt(), group_view())
    update = decide(update.job, update.attempt, ended_view(Outcome.STOPPED, reason="Cancelled"))
    return decide(update.job, update.attempt, ABSENT, removed=True).job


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
