"""A group waits while its agents stop ranks, copy files and store outputs, but not forever."""

from dataclasses import replace

import pytest

from keepstep.protocol.reasons import Reason
from tests.workers.make import (
    END_REQUEST,
    GENERATION,
    NO_RESTORE,
    NOW,
    ended,
    group,
    observe,
    observe_ranks,
    rank,
    spec,
    state_actions_reason,
    status,
)
from workers.contract.agent_messages import OutputsResult
from workers.contract.messages import FailureClass, Outcome
from workers.policy.machine import decide_group
from workers.policy.model.states import Ended, Ending, Gathering, Launching, Need, Saving, State, Stopping, Training
from workers.policy.recovery.rank_watch import FILES_S
from workers.policy.recovery.readiness import STOP_LIMIT_S

OUTPUTS = {"model": "out/model"}
TRAINS = group(Training(NOW - 10), has_progressed=True, started_at=NOW - 15, given=spec(outputs=OUTPUTS))
EXITED = observe_ranks(ended(0), ended(1))


@pytest.mark.parametrize(
    ("ending", "outcome", "reason"),
    [
        (None, Outcome.LOST, Reason.NODE_LOST),
        (Ending(Outcome.FAILED, Reason.USER_ERROR, "", save=False), Outcome.FAILED, Reason.USER_ERROR),
    ],
)
def test_an_agent_that_answers_and_never_ends_its_ranks_is_given_up(ending: Ending | None, outcome: Outcome, reason: Reason) -> None:
    before = group(Stopping(NOW, ending))
    seen = observe(status(0), status(1, rank(1), stopped=False))
    assert decide_group(before, seen, NOW + STOP_LIMIT_S).group.state == before.state
    after = decide_group(before, seen, NOW + STOP_LIMIT_S + 1).group
    assert isinstance(after.state, Ended)
    assert (after.state.ending.outcome, after.state.ending.reason) == (outcome, reason)


def test_files_that_storage_cannot_check_are_not_the_scripts_fault() -> None:
    given = spec(files=("out.pt",))
    left = [ended(n, 0, NOW) for n in (0, 1)]
    seen = observe(*(status(n, report) for n, report in enumerate(left)))
    before = group(Training(NOW - 10), given=given, has_progressed=True, started_at=NOW - 15)
    assert state_actions_reason(decide_group(before, seen, NOW + FILES_S))[2] == "LookingForFiles"
    decision = decide_group(before, seen, NOW + FILES_S + 1)
    (incident,) = decision.group.history.incidents
    assert (incident.kind, incident.cause) == (FailureClass.INFRASTRUCTURE, "storage_unavailable")
    assert "whether success.files exist: out.pt" in incident.message


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (Gathering(NOW - 600, Need.FILES), "WaitingForFiles"),
        (Saving(NOW - 600, Ending(Outcome.FAILED, Reason.USER_ERROR, "", save=False)), "CopyingFiles"),
        (Launching(NOW - 600), "Launching"),
    ],
)
def test_a_group_waits_for_a_long_copy(state: State, reason: str) -> None:
    before = group(state, restore=NO_RESTORE)
    for copying in (True, False):
        seen = observe(*(status(n, stopped=True, generation=2, copying=copying and n == 1) for n in (0, 1)))
        assert (decide_group(before, seen, NOW).reason == reason) is copying


@pytest.mark.parametrize("awaits_launch", [True, False])
def test_a_launch_does_not_time_out_right_after_a_long_copy(awaits_launch: bool) -> None:
    before = group(Launching(NOW - 600), restore=NO_RESTORE)
    seen = observe(status(0, generation=2), status(1, generation=2, awaits_launch=awaits_launch))
    assert (decide_group(before, seen, NOW).reason == "Launching") is awaits_launch


@pytest.mark.parametrize(
    ("result", "reason", "outcome"),
    [
        (None, "StoringOutputs", None),
        (OutputsResult(GENERATION - 1), "StoringOutputs", None),
        (OutputsResult(GENERATION), "StoppingRanks", Outcome.SUCCEEDED),
        (OutputsResult(GENERATION, "it is missing", FailureClass.USER), "StoppingRanks", Outcome.FAILED),
        (OutputsResult(GENERATION, "storage is down"), "StoppingRanks", None),
    ],
)
def test_success_waits_for_the_outputs_of_this_generation(result: OutputsResult | None, reason: str, outcome: Outcome | None) -> None:
    decision = decide_group(TRAINS, replace(EXITED, outputs=result), NOW)
    ending = decision.group.ending
    assert (decision.reason, ending and ending.outcome) == (reason, outcome)


def test_a_job_that_is_stopped_while_it_stores_does_not_succeed() -> None:
    assert decide_group(TRAINS, replace(EXITED, end_request=replace(END_REQUEST, save=False)), NOW).group.ending.outcome is Outcome.STOPPED
