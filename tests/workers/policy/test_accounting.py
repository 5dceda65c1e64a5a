"""Which bucket each second of an attempt falls into. Times count from the coordinator's start."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase, StepTimes
from tests.workers.make import END_REQUEST, change_group, spec
from workers.contract.messages import FailureClass, FollowUp, Incident, RankReport, RankState
from workers.policy.accounting import build_timesheet, update_time_account
from workers.policy.endings import ON_REQUEST
from workers.policy.model.group import new_group
from workers.policy.model.states import Ended, Stopping, Terminating, Training


class Timeline:
    """Drives a group of two ranks through time. Each method takes the time of its event first."""

    def __init__(self, reports_steps: bool = True, **changes: Any) -> None:
        self.group = new_group(spec(**changes), 0.0).with_progress(reports_steps=reports_steps)

    def at(self, now: float, **changes: Any) -> None:
        self.group = update_time_account(change_group(self.group, **changes), now)

    def launch(self, now: float, restored: int | None = 0) -> None:
        """Restoring takes 1 s, and the first step 2 s."""
        generation = self.group.generation.number + 1
        ranks = tuple(RankReport(n, n, "node", 0, generation, 1, RankState.RUNNING, started_at=now) for n in range(2))
        self.at(now, generation=generation, state=Training(now), ranks=ranks)
        if restored is not None:
            self.ranks(now + 3, restored=restored, restored_at=now + 1, first_step_at=now + 3, step=restored + 1, step_at=now + 3)

    def ranks(self, now: float, only: int | None = None, **changes: Any) -> None:
        self.at(now, ranks=tuple(replace(r, **changes) if only in (None, r.rank) else r for r in self.group.ranks))

    def step(self, now: float, step: int, **changes: Any) -> None:
        self.ranks(now, step=step, step_at=now, **changes)

    def fail(self, now: float) -> None:
        incident = Incident("job", 1, self.group.generation.number, now, "signal", FailureClass.UNKNOWN, "", FollowUp.RESTART)
        self.at(now, state=Stopping(now), incidents=(*self.group.history.incidents, incident))

    def end(self, now: float) -> dict[str, float]:
        """End the group, and return the seconds in each bucket. Also check that they add up and stop growing."""
        self.at(now, state=Ended(now, ON_REQUEST))
        self.at(now + 1000)
        sheet = build_timesheet(self.group, now + 1000)
        assert (sum(sheet.settled.values()), sheet.pending_s) == (pytest.approx(now), 0)
        return {bucket: round(seconds, 6) for bucket, seconds in sheet.settled.items() if seconds > 1e-6}


@pytest.fixture
def timeline() -> Timeline:
    """Its first step ends at 10 s."""
    timeline = Timeline()
    timeline.launch(7)
    return timeline


STARTUP_SECONDS = {"startup": 8, "first_step": 2}


def test_steps_are_divided_as_the_ranks_measured_them(timeline: Timeline) -> None:
    timeline.step(20, 11, times=StepTimes(10, 10, data_wait=3, communication=2, checkpoint=1))
    timeline.step(50, 21, times=StepTimes(20, 40, data_wait=3, communication=4, checkpoint=1, between_steps=20))
    assert timeline.end(55) == STARTUP_SECONDS | {
        "productive": 12,
        "data_wait": 3,
        "communication": 4,
        "checkpoint": 1,
        "between_steps": 20,
        "ending": 5,
    }
    assert timeline.group.time_account.new_steps == 21


def test_waiting_for_the_evaluation_of_one_rank_is_not_communication(timeline: Timeline) -> None:
    timeline.step(40, 11, only=1, times=StepTimes(10, 30, communication=21))
    timeline.step(40, 11, only=0, times=StepTimes(10, 30, communication=1, between_steps=20))
    assert timeline.end(40) == STARTUP_SECONDS | {"productive": 9, "communication": 1, "between_steps": 20}


def test_a_hang_counts_from_the_last_step_and_lost_steps_count_once(timeline: Timeline) -> None:
    timeline.step(30, 21)
    timeline.ranks(31, phase=RankPhase.EVAL)
    assert (build_timesheet(timeline.group, 600).pending, build_timesheet(timeline.group, 600).pending_s) == ("between_steps", 570)
    timeline.fail(630)
    assert build_timesheet(timeline.group, 630).pending == "recovery"
    timeline.launch(631, restored=None)
    timeline.fail(632)
    timeline.launch(637, restored=10)
    timeline.step(660, 31)
    assert timeline.end(660) == STARTUP_SECONDS | {"productive": 30, "recovery": 610, "repeated_steps": 10}
    assert timeline.group.time_account.new_steps == 31


def test_a_move_is_not_a_failure_even_after_one(timeline: Timeline) -> None:
    timeline.fail(11)
    timeline.launch(12, restored=1)
    timeline.at(16, state=Stopping(16))
    timeline.launch(19, restored=2)
    assert timeline.end(22) == STARTUP_SECONDS | {"recovery": 5, "moving": 7}


def test_the_start_after_a_lost_attempt_is_recovery() -> None:
    timeline = Timeline(follows_failure=True, first_generation=3, prior_best_step=15)
    timeline.launch(7, restored=10)
    timeline.step(19, 20)
    assert (timeline.end(19), timeline.group.time_account.new_steps) == ({"recovery": 10, "repeated_steps": 4, "productive": 5}, 5)


def test_the_steps_of_another_job_are_not_new() -> None:
    timeline = Timeline()
    timeline.launch(7, restored=500)
    assert timeline.group.time_account.new_steps == 1


def test_a_script_without_steps_is_not_called_productive() -> None:
    timeline = Timeline(reports_steps=False)
    timeline.launch(7, restored=None)
    assert build_timesheet(timeline.group, 50).pending == "unmeasured"
    timeline.fail(100)
    timeline.launch(102, restored=None)
    timeline.ranks(200, exit_code=0, ended_at=200)
    assert timeline.end(201) == {"startup": 7, "unmeasured": 191, "recovery": 2, "ending": 1}


def test_a_script_that_loads_its_own_checkpoint_is_not_said_to_repeat_steps() -> None:
    timeline = Timeline(prior_best_step=500)
    timeline.launch(7)
    timeline.step(20, 11, restored=None)
    assert timeline.end(20) == STARTUP_SECONDS | {"unmeasured": 10}


@pytest.mark.parametrize(("loaded", "expected"), [(10, {"unmeasured": 4, "productive": 5}), (0, {"unmeasured": 9})])
def test_counted_steps_that_may_be_repeated_are_unmeasured(loaded: int, expected: dict[str, float]) -> None:
    timeline = Timeline(reports_steps=False, follows_failure=True, first_generation=3, prior_counted_step=15)
    timeline.launch(7, restored=None)
    timeline.step(10, loaded + 1, counted=True, loaded_step=loaded, first_step_at=10)
    timeline.step(19, loaded + 10)
    assert timeline.end(19) == {"recovery": 10} | expected


def test_an_interrupted_evaluation_counts_as_between_steps_until_the_suspension(timeline: Timeline) -> None:
    timeline.ranks(11, phase=RankPhase.EVAL)
    timeline.at(100, state=Terminating(100), end_request=END_REQUEST)
    assert timeline.end(130) == STARTUP_SECONDS | {"between_steps": 90, "ending": 30}


def test_all_time_of_a_group_that_never_launched_is_startup() -> None:
    assert Timeline().end(4) == {"startup": 4}


@pytest.mark.parametrize("step_at", [-3600, 3600])
def test_wrong_clocks_and_counters_neither_add_nor_remove_time(timeline: Timeline, step_at: float) -> None:
    timeline.ranks(20, step=5, step_at=step_at, times=StepTimes(4, 10, data_wait=50, communication=-3))
    timeline.step(30, 9)
    assert min(timeline.group.time_account.seconds.values()) > 0
    timeline.end(30)


def test_a_coordinator_with_a_stale_time_account_reaches_the_same_result(timeline: Timeline) -> None:
    saved = timeline.group.time_account
    timeline.step(20, 11, times=StepTimes(10, 10, data_wait=8))
    timeline.step(30, 21, times=StepTimes(20, 20, data_wait=9))
    assert update_time_account(replace(timeline.group, time_account=saved), 35).time_account.seconds == pytest.approx(
        timeline.group.time_account.seconds
    )
