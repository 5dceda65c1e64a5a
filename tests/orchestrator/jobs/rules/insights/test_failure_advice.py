"""Which failed jobs get a command to run."""

from typing import Any

import pytest

from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.advice import advise_after_failure
from tests.orchestrator.make import job, spec
from workers.contract.messages import Failure, FailureClass
from workers.contract.protection import ProtectionState, Rehearsal

WITH_CODE = spec(bundle="0" * 64)
FAILED_REHEARSAL = ProtectionState(rehearsal=Rehearsal(0, Verification.DIFFERS))


def budget_spent_on(kind: FailureClass) -> dict[str, Any]:
    return {"reason": "BudgetSpent", "failures": (Failure(0.0, kind, "cause", "signature", 1),)}


@pytest.mark.parametrize(
    ("facts", "options"),
    [
        ({"reason": "UserError", "spec": WITH_CODE}, " --working-dir ."),
        ({"reason": "UserError", "protection": FAILED_REHEARSAL}, " --set rehearse=false"),
        ({"reason": "Incomplete"}, ""),
        ({"reason": "RunTimeout", "spec": WITH_CODE}, ""),
        (budget_spent_on(FailureClass.OUT_OF_MEMORY), ""),
    ],
)
def test_the_advice_ends_with_the_command(facts: dict[str, Any], options: str) -> None:
    failed = job(JobState.FAILED, **facts)
    assert str(advise_after_failure(failed)).endswith(f"`keepstep retry {failed.id}{options}`")


@pytest.mark.parametrize("facts", [budget_spent_on(FailureClass.INFRASTRUCTURE), {"reason": "NoValidCheckpoint"}, {"reason": "NonFinite"}])
def test_other_failures_get_no_advice(facts: dict[str, Any]) -> None:
    assert advise_after_failure(job(JobState.FAILED, **facts)) is None


def test_a_missing_module_needs_more_than_the_same_folder_again() -> None:
    failed = job(JobState.FAILED, reason="UserError", spec=WITH_CODE, message="rank 0 raised ModuleNotFoundError: No module named 'common'")
    advice = str(advise_after_failure(failed))
    assert "`runtime.packages`" in advice
    assert "`working_dir`" in advice
    assert "--working-dir ." not in advice
