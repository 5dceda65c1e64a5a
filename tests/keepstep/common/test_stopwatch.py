"""Step times on their way from the stopwatch to the status page."""

import math
import threading
from pathlib import Path

from keepstep.common.stopwatch import COMMUNICATION, DATA_WAIT, StepStopwatch
from keepstep.protocol.report import RankPhase, StepTimes
from keepstep.protocol.status_page import StatusPage


def test_each_second_counts_once() -> None:
    """``finish_step`` returns totals in the order of the fields of ``StepTimes``. The first step does not count."""
    passed: list[float] = []
    watch = StepStopwatch(lambda: sum(passed))
    load = watch.timed(DATA_WAIT, watch.timed(DATA_WAIT, passed.append))
    load(100)
    assert watch.finish_step() == [0, 0, math.nan, math.nan, 0, 0, 0]
    load(1)
    watch.phase(RankPhase.EVAL)
    load(2)
    watch.add(COMMUNICATION, 1)
    watch.phase(RankPhase.SAVE)
    passed.append(4)
    watch.phase(RankPhase.STEP)
    background = threading.Thread(target=load, args=[8])
    background.start()
    background.join()
    assert watch.finish_step() == [1, 15, 1, math.nan, 4, 2, 0]
    passed.append(1)
    watch.add(COMMUNICATION, 50)
    assert watch.finish_step() == [2, 16, 1, 1, 4, 2, 0]


def test_readers_see_only_valid_times_of_finished_steps(tmp_path: Path) -> None:
    status_page = StatusPage.create(tmp_path / "board", 0, 1)
    assert status_page.read().times is None
    status_page.times(7, [1, 9, math.nan, 1, 2, 3, 0])
    status_page.finish_step(7, 1.0)
    status_page.times(8, [2, math.inf, 0, 0, 0, 0, 0])
    assert status_page.read().times == StepTimes(1, 9, None, 1, 2, 3, 0)
    status_page.finish_step(8, 2.0)
    assert status_page.read().times is None
