"""The window of a rank's recent step times."""

from keepstep.protocol.report import StepTimes
from workers.agent.ranks.rank_reports import WINDOW_S, StepTimeWindow


def test_the_window_forgets_a_healthy_month() -> None:
    month = 30 * 86400
    window = StepTimeWindow().moved_to(StepTimes(month, month, 0.0))
    for second in range(1, 1000):
        window = window.moved_to(StepTimes(month + second, month + second, second / 2))
        assert window.recent is not None
        if second >= WINDOW_S:
            assert WINDOW_S <= window.recent.seconds <= 2 * WINDOW_S
            assert window.recent.data_wait == window.recent.seconds / 2


def test_the_window_keeps_enough_slow_steps() -> None:
    window = StepTimeWindow()
    for step in range(20, 100):
        window = window.moved_to(StepTimes(step, step * 600))
        assert window.recent is not None
        assert 20 <= window.recent.steps <= 40


def test_times_from_before_a_restart_last_until_there_are_enough_new_ones() -> None:
    before, after = StepTimes(50, 5), StepTimes(20, 9)
    window = StepTimeWindow(before).moved_to(None).moved_to(StepTimes(19, 8))
    assert (window.recent, window.moved_to(after).recent) == (before, after)
