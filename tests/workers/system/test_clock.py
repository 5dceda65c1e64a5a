"""Deadlines hold even if the wall clock changes."""

import time

import pytest

from workers.system import clock
from workers.system.clock import StallDetector, SteadyClock


@pytest.mark.parametrize("set_by", [-3600.0, 3600.0])
def test_a_wall_clock_that_is_set_moves_nothing(monkeypatch: pytest.MonkeyPatch, set_by: float) -> None:
    wall = time.time
    clock = SteadyClock()
    assert abs(clock.now() - wall()) < 1
    monkeypatch.setattr(time, "time", lambda: wall() + set_by)
    before = clock.now()
    assert before <= clock.now() < before + 1
    assert abs(clock.now() - wall()) < 1


def test_a_new_clock_is_never_behind_a_time_that_it_has_received(monkeypatch: pytest.MonkeyPatch) -> None:
    first = SteadyClock()
    wall = time.time
    monkeypatch.setattr(time, "time", lambda: wall() - 3600)
    second = SteadyClock()
    second.reach(sent := first.now())
    assert sent <= second.now() < sent + 1
    second.reach(sent - 100)
    assert second.now() >= sent


def test_only_a_call_that_is_much_too_late_counts_as_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    times = iter([0.0, 0.5, 0.6, 1.5, 11.5, 12.0])
    monkeypatch.setattr(clock, "seconds_since_boot", lambda: next(times))
    detector = StallDetector(0.5)
    assert [detector.missed_s() for _ in range(5)] == [0, 0, 0, 9.5, 0]
