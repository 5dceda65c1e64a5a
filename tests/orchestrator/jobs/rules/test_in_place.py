"""What the server accepts, decides and says about a job that runs in place."""

from typing import Any

import pytest
from pydantic import ValidationError

from keepstep.protocol.report import NEVER_RESTORES
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.rules.insights.advice import advise_after_failure
from orchestrator.jobs.rules.insights.work_at_risk import describe_cost
from orchestrator.jobs.rules.submission import find_script
from orchestrator.jobs.spec.errors import list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.orchestrator.decisions import decide, running
from tests.orchestrator.make import ABSENT, attempt, job
from workers.contract.messages import Outcome
from workers.contract.protection import ProtectionState


def in_place(restarts: int = 0, **fields: Any) -> JobSpec:
    return JobSpec.model_validate({"name": "a", "command": ["python", "train.py"], "in_place": {"restarts": restarts}} | fields)


@pytest.mark.parametrize(
    ("field", "value"), [("bundle", "a" * 64), ("runtime", {"python": "3.12"}), ("inputs", {"a": "/data"}), ("outputs", {"a": "out"})]
)
def test_it_refuses_what_needs_a_folder_of_its_own(field: str, value: object) -> None:
    with pytest.raises(ValidationError) as caught:
        in_place(0, **{field: value})
    assert [problem.field for problem in list_field_errors(caught.value)] == [field]


def test_its_script_is_not_looked_for_in_a_bundle() -> None:
    assert find_script(in_place()) is None


@pytest.mark.parametrize(
    ("stop", "reason", "requested"),
    [
        (Stop(StopCause.SUSPEND), "Stopping", 5),
        (Stop(StopCause.TAKEDOWN), "TakenDown", 5),
        pytest.param(None, "Stopping", 5, id="resumed while it was being suspended"),
        (None, "NodeLost", 0),
        (None, "Preempted", 0),
    ],
)
def test_only_a_stop_makes_the_next_start_a_request(stop: Stop | None, reason: str, requested: int) -> None:
    ended = attempt(AttemptState.REMOVING, outcome=Outcome.STOPPED, reason=reason)
    after = decide(running(spec=in_place(), generation=4, stop=stop), ended, ABSENT, removed=True).job
    assert after.protection.requested_generation == requested


@pytest.mark.parametrize(("restarts", "words"), [(0, "A failure ends the job"), (2, "up to `--max-restarts 2`")])
def test_the_cost_of_a_failure_follows_max_restarts(restarts: int, words: str) -> None:
    assert words in str(describe_cost(running(spec=in_place(restarts), protection=ProtectionState(NEVER_RESTORES))))


def test_a_failure_gets_no_advice_about_uploads() -> None:
    assert advise_after_failure(job(JobState.FAILED, spec=in_place(), reason="UserError")) is None
