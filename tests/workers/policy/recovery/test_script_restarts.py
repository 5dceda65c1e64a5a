"""When a script without snapshots starts again, and when its own checkpoint gets the blame for an error."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import NEVER_RESTORES
from tests.workers.make import NOW, error, group, idle, observe, outcome_of, recovery, silent, spec, status
from workers.contract.agent_messages import ScriptCheckpointStatus
from workers.contract.group_spec import ResumePolicy
from workers.contract.messages import Failure, FailureClass, Incident, Outcome, RankReport, RankState
from workers.policy.machine import decide_group
from workers.policy.model.group import Group
from workers.policy.model.states import Gathering, State, Stopping, Training
from workers.policy.recovery.on_failure import list_rejected

ENDED = silent(0, state=RankState.EXITED, ended_at=NOW - 0.01)
KILLED = replace(ENDED, signal=9)
RAISED = replace(ENDED, exit_code=1, error=error("EOFError"))
AFTER_STEPS: dict[str, Any] = {"counted": True, "step": 9, "first_step_at": NOW - 5, "protection": NEVER_RESTORES}


TRAINING = Training(NOW - 10)


def job_without_snapshots(state: State = TRAINING, failures: tuple[Failure, ...] = (), **restart: Any) -> Group:
    return group(state, given=spec(1, max_user_errors="auto", **restart), reports_steps=False, best_step=None, failures=failures)


def group_after(before: Group, report: RankReport, checkpoint: str | None = None) -> Group:
    return decide_group(before, observe(status(0, report, script_checkpoint=ScriptCheckpointStatus(fingerprint=checkpoint))), NOW).group


def test_an_unprotected_script_restarts_after_a_fault() -> None:
    assert group_after(job_without_snapshots(), replace(KILLED, **AFTER_STEPS)).state == Stopping(NOW)


def test_an_unprotected_script_does_not_restart_after_its_own_error() -> None:
    assert group_after(job_without_snapshots(), replace(RAISED, **AFTER_STEPS)).ending.outcome is Outcome.FAILED


def test_an_unprotected_script_restarts_if_its_launcher_hides_a_kill() -> None:
    assert group_after(job_without_snapshots(), replace(ENDED, exit_code=1, lost_training=True, **AFTER_STEPS)).state == Stopping(NOW)


def test_a_script_with_its_own_checkpoints_gets_another_try_without_visible_steps() -> None:
    assert group_after(job_without_snapshots(resume=ResumePolicy("*.npz")), RAISED).state == Stopping(NOW)


def test_an_error_at_a_restart_points_to_the_files_of_the_first_start() -> None:
    assert "Files of its first start" in group_after(job_without_snapshots().with_progress(counted_step=9), RAISED).ending.message


def test_an_error_at_the_first_start_points_to_no_files() -> None:
    assert "Files" not in group_after(job_without_snapshots(), RAISED).ending.message


@pytest.mark.parametrize(("report", "reason"), [(KILLED, "BudgetSpent"), (RAISED, "UserError")])
def test_a_failure_ends_a_job_that_forbids_restarts(report: RankReport, reason: str) -> None:
    result = group_after(job_without_snapshots(enabled=False), report).ending
    assert (result.outcome, result.reason) == (Outcome.FAILED, reason)


@pytest.mark.parametrize(("generation", "outcome"), [(-1, None), (0, Outcome.FAILED)])
def test_a_job_that_forbids_restarts_starts_only_once(generation: int, outcome: Outcome | None) -> None:
    before = job_without_snapshots(Gathering(NOW - 10), enabled=False).with_generation(number=generation)
    assert outcome_of(decide_group(before, observe(idle().agents[0]), NOW).group) is outcome


def test_an_error_before_the_first_step_rejects_the_checkpoint() -> None:
    restarting = group_after(job_without_snapshots(), RAISED, checkpoint="abc")
    assert (restarting.state, list_rejected(restarting.history.failures)) == (Stopping(NOW), ("abc",))


@pytest.mark.parametrize("report", [replace(RAISED, **AFTER_STEPS), KILLED], ids=["after a step", "killed"])
def test_other_failures_reject_no_checkpoint(report: RankReport) -> None:
    assert list_rejected(group_after(job_without_snapshots(), report, checkpoint="abc").history.failures) == ()


@pytest.mark.parametrize(
    ("incidents", "outcome"), [((recovery().incident,), Outcome.FAILED), ((), None)], ids=["at once", "after a suspend"]
)
def test_a_second_rejected_checkpoint_ends_the_job_only_if_it_follows_at_once(
    incidents: tuple[Incident, ...], outcome: Outcome | None
) -> None:
    first = Failure(NOW - 60, FailureClass.UNKNOWN, "exception", "own_checkpoint abc", None)
    before = job_without_snapshots(failures=(first,)).with_history(incidents=incidents)
    assert outcome_of(group_after(before, RAISED, checkpoint="def")) is outcome
