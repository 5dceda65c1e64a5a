"""A job's owner sees whether a rollback has helped."""

import pytest

from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.advice import select_job_warnings
from tests.orchestrator.make import job
from workers.contract.protection import ProtectionState, Rollback


@pytest.mark.parametrize(
    ("cause", "step", "generations", "is_over"),
    [
        pytest.param("non_finite", 300, [2], True, id="well past the bad step"),
        pytest.param("non_finite", 140, [2], False, id="just past the bad step"),
        pytest.param("non_finite", 300, [2, 3], False, id="NaN has returned"),
        pytest.param("non_finite", 300, [2, 2], False, id="an earlier warning had no rollback"),
        pytest.param("replicas_differ", 300, [2], False, id="a rollback for another cause"),
    ],
)
def test_a_divergence_warning_is_over_once_training_is_well_past_its_rollback(
    cause: str, step: int, generations: list[int], is_over: bool
) -> None:
    protection = ProtectionState(rollbacks=(Rollback(cause, 1, 2, good_step=100, bad_step=130, is_done=True),))
    running = job(JobState.RUNNING, best_step=step, checkpoint_step=step, protection=protection)
    warnings = [JobEvent(running.id, 0.0, "Diverged", "NaN", attempt=1, generation=each) for each in generations]
    assert select_job_warnings(running, warnings)[-1].message.startswith("This is over") is is_over


@pytest.mark.parametrize(("state", "saved"), [(JobState.RUNNING, 100), (JobState.FAILED, 100), (JobState.FAILED, 140)])
def test_nan_that_has_returned_is_not_over(state: JobState, saved: int) -> None:
    first, final = Rollback("non_finite", 1, 2, 100, 130, is_done=True), Rollback("non_finite", 1, 3, 149, 150)
    protection = ProtectionState(rollbacks=(first, final) if state.final else (first,))
    ruined = job(state, best_step=300, checkpoint_step=saved, protection=protection)
    assert select_job_warnings(ruined, [JobEvent(ruined.id, 0.0, "Diverged", "NaN", attempt=1, generation=2)])[-1].message == "NaN"
