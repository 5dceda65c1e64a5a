"""What a group does while one of its nodes shuts down: observation -> next state, actions and reason."""

from dataclasses import replace
from typing import Any

import pytest

from tests.workers.make import BOTH_STOPPED_AT_40, GENERATION, NOW, group, observe, observe_ranks, rank, status
from workers.policy.endings import ON_REQUEST
from workers.policy.machine import decide_group
from workers.policy.model.actions import PauseRanks, StopRanks, TerminateRanks
from workers.policy.model.observation import NodeShutdown
from workers.policy.model.states import Ended, Saving, State, Stopping, Training
from workers.policy.recovery.planned_moves import have_all_ranks_ended

JUST_BEGUN, BEGUN_5_S_AGO, PAST_HALF_TIME = (NodeShutdown(NOW - age_s, NOW - age_s + 300) for age_s in (0, 5, 151))
OWN_CHECKPOINTS = {"restored_at": None}
STARTING = {"restored_at": None, "new_step_at": None, "step": None, "step_at": None}


@pytest.mark.parametrize(
    ("shutdowns", "ranks", "action", "reason"),
    [
        pytest.param({"n0": JUST_BEGUN}, {}, None, "Training", id="the server may grant a node"),
        pytest.param({"other": BEGUN_5_S_AGO}, {}, None, "Training", id="a node outside the group shuts down"),
        pytest.param({"n0": BEGUN_5_S_AGO}, {}, PauseRanks, "Training", id="no replacement has come"),
        pytest.param({"n0": NodeShutdown(NOW, NOW + 10)}, {}, PauseRanks, "Training", id="no time to move"),
        pytest.param({"head": NodeShutdown(NOW, NOW + 300, is_head=True)}, {}, PauseRanks, "Training", id="the head node shuts down"),
        pytest.param({"n0": PAST_HALF_TIME}, {}, StopRanks, "StoppingRanks", id="the step takes too long"),
        pytest.param({"n0": PAST_HALF_TIME}, OWN_CHECKPOINTS, TerminateRanks, "GraceRunning", id="the script saves itself"),
        pytest.param({"n0": BEGUN_5_S_AGO}, STARTING, StopRanks, "StoppingRanks", id="no step to wait for"),
    ],
)
def test_ranks_pause_or_stop_in_time_for_a_node_shutdown_at_no_cost(
    shutdowns: dict[str, NodeShutdown], ranks: dict[str, Any], action: type | None, reason: str
) -> None:
    before = group(Training(NOW - 10), has_progressed=ranks is not STARTING, started_at=NOW - 20)
    decision = decide_group(before, observe_ranks(rank(0, **ranks), rank(1, **ranks), shutdowns=shutdowns), NOW)
    assert (next(map(type, decision.actions), None), decision.reason, decision.group.history.failures) == (action, reason, ())
    assert (
        action is not StopRanks
        or type(decide_group(decision.group, observe(*BOTH_STOPPED_AT_40, shutdowns=shutdowns), NOW).group.state) is Saving
    )


@pytest.mark.parametrize(("stopped", "fenced", "ended"), [(True, GENERATION, True), (False, GENERATION, False), (True, 0, False)])
def test_each_node_must_confirm_the_end_of_its_ranks(stopped: bool, fenced: int, ended: bool) -> None:
    seen = observe(status(0, fenced_generation=GENERATION), status(1, stopped=stopped, fenced_generation=fenced))
    assert have_all_ranks_ended(group(Ended(NOW - 10, ON_REQUEST)), seen) == ended


@pytest.mark.parametrize("own", [OWN_CHECKPOINTS, OWN_CHECKPOINTS | {"reports_steps": False, "counted": True}])
def test_a_script_that_repeats_steps_gets_its_grace_period(own: dict[str, Any]) -> None:
    shutdowns = {"head": NodeShutdown(NOW, NOW + 300, is_head=True)}
    seen = observe_ranks(*(rank(number, step=30, new_step_at=None, **own) for number in (0, 1)), shutdowns=shutdowns)
    first = decide_group(group(Training(NOW - 10), reports_steps="counted" not in own, counted_step=40), seen, NOW)
    assert first.actions == decide_group(first.group, seen, NOW + 5).actions == (TerminateRanks(GENERATION),)
    assert decide_group(first.group, seen, NOW + 60).actions == (StopRanks(GENERATION),)


@pytest.mark.parametrize(("later_s", "state"), [(0, Saving), (300, Ended)])
def test_a_failed_upload_is_retried_until_the_deadline(later_s: float, state: type[State]) -> None:
    seen = observe(status(0, retries_files=True), status(1), shutdowns={"n0": BEGUN_5_S_AGO})
    assert type(decide_group(group(Saving(NOW - 10, replace(ON_REQUEST, save=False))), seen, NOW + later_s).group.state) is state


def test_no_generation_starts_without_the_files_of_the_node_that_stops() -> None:
    seen = observe(status(0, retries_files=True), status(1), shutdowns={"n0": JUST_BEGUN})
    assert decide_group(group(Stopping(NOW - 10), started_at=NOW - 20), seen, NOW).reason == "WaitingForFiles"
