"""Which bucket each second of an attempt falls into. Times count from the coordinator's start."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase, StepTimes
from tests.workers.make import END, change_group, spec
from workers.contract.messages import FailureClass, FollowUp, Incident, RankReport, RankState
from workers.policy.accounting import build_timesheet, update_time_account
from workers.policy.endings import ON_REQUEST
from workers.policy.model.group import new_group
from workers.policy.model.states import Ended, Stopping, Terminating, Training


class Story:
    """A group of two ranks."""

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
        self.at(now, state=Ended(now, ON_REQUEST))
        self.at(now + 1000)
        sheet = build_timesheet(self.group, now + 1000)
        assert (sum(sheet.settled.values()), sheet.pending_s) == (pytest.approx(now), 0)
        return {bucket: round(seconds, 6) for bucket, seconds in sheet.settled.items() if seconds > 1e-6}


@pytest.fixture
def story() -> Story:
    """Its first step ends at 10 s."""
    story = Story()
    story.launch(7)
    return story


START = {"startup": 8, "first_step": 2}


def test_steps_are_divided_as_the_ranks_measured_them(story: Story) -> None:
    story.step(20, 11, times=StepTimes(10, 10, data_wait=3, communication=2, checkpoint=1))
    story.step(50, 21, times=StepTimes(20, 40, data_wait=3, communication=4, checkpoint=1, between_steps=20))
    assert story.end(55) == START | {
        "productive": 12,
        "data_wait": 3,
        "communication": 4,
        "checkpoint": 1,
        "between_steps": 20,
        "ending": 5,
    }
    assert story.group.time_account.new_steps == 21


def test_waiting_for_the_evaluation_of_one_rank_is_not_communication(story: Story) -> None:
    story.step(40, 11, only=1, times=StepTimes(10, 30, communication=21))
    story.step(40, 11, only=0, times=StepTimes(10, 30, communication=1, between_steps=20))
    assert story.end(40) == START | {"productive": 9, "communication": 1, "between_steps": 20}


def test_a_hang_counts_from_the_last_step_and_lost_steps_count_once(story: Story) -> None:
    story.step(30, 21)
    story.ranks(31, phase=RankPhase.EVAL)
    assert (build_timesheet(story.group, 600).pending, build_timesheet(story.group, 600).pending_s) == ("between_steps", 570)
    story.fail(630)
    assert build_timesheet(story.group, 630).pending == "recovery"
    story.launch(631, restored=None)
    story.fail(632)
    story.launch(637, restored=10)
    story.step(660, 31)
    assert story.end(660) == START | {"productive": 30, "recovery": 610, "repeated_steps": 10}
    assert story.group.time_account.new_steps == 31


def test_a_move_is_not_a_failure_even_after_one(story: Story) -> None:
    story.fail(11)
    story.launch(12, restored=1)
    story.at(16, state=Stopping(16))
    story.launch(19, restored=2)
    assert story.end(22) == START | {"recovery": 5, "moving": 7}


def test_the_start_after_a_lost_attempt_is_recovery() -> None:
    story = Story(follows_failure=True, first_generation=3, prior_best_step=15)
    story.launch(7, restored=10)
    story.step(19, 20)
    assert (story.end(19), story.group.time_account.new_steps) == ({"recovery": 10, "repeated_steps": 4, "productive": 5}, 5)


def test_the_steps_of_another_job_are_not_new() -> None:
    story = Story()
    story.launch(7, restored=500)
    assert story.group.time_account.new_steps == 1


def test_a_script_without_steps_is_not_called_productive() -> None:
    story = Story(reports_steps=False)
    story.launch(7, restored=None)
    assert build_timesheet(story.group, 50).pending == "unmeasured"
    story.fail(100)
    story.launch(102, restored=None)
    story.ranks(200, exit_code=0, ended_at=200)
    assert story.end(201) == {"startup": 7, "unmeasured": 191, "recovery": 2, "ending": 1}


def test_a_script_that_loads_its_own_checkpoint_is_not_said_to_repeat_steps() -> None:
    story = Story(prior_best_step=500)
    story.launch(7)
    story.step(20, 11, restored=None)
    assert story.end(20) == START | {"unmeasured": 10}


@pytest.mark.parametrize(("loaded", "expected"), [(10, {"unmeasured": 4, "productive": 5}), (0, {"unmeasured": 9})])
def test_counted_steps_that_may_be_repeated_are_unmeasured(loaded: int, expected: dict[str, float]) -> None:
    story = Story(reports_steps=False, follows_failure=True, first_generation=3, prior_counted_step=15)
    story.launch(7, restored=None)
    story.step(10, loaded + 1, counted=True, loaded_step=loaded, first_step_at=10)
    story.step(19, loaded + 10)
    assert story.end(19) == {"recovery": 10} | expected


def test_an_evaluation_that_a_suspension_cuts_short(story: Story) -> None:
    story.ranks(11, phase=RankPhase.EVAL)
    story.at(100, state=Terminating(100), end_request=END)
    assert story.end(130) == START | {"between_steps": 90, "ending": 30}


def test_a_group_that_never_launched_only_started() -> None:
    assert Story().end(4) == {"startup": 4}


@pytest.mark.parametrize("step_at", [-3600, 3600])
def test_wrong_clocks_and_counters_neither_add_nor_remove_time(story: Story, step_at: float) -> None:
    story.ranks(20, step=5, step_at=step_at, times=StepTimes(4, 10, data_wait=50, communication=-3))
    story.step(30, 9)
    assert min(story.group.time_account.seconds.values()) > 0
    story.end(30)


def test_a_coordinator_with_old_books_reaches_the_same_result(story: Story) -> None:
    saved = story.group.time_account
    story.step(20, 11, times=StepTimes(10, 10, data_wait=8))
    story.step(30, 21, times=StepTimes(20, 20, data_wait=9))
    assert update_time_account(replace(story.group, time_account=saved), 35).time_account.seconds == pytest.approx(
        story.group.time_account.seconds
    )
