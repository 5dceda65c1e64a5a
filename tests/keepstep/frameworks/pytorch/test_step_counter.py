"""The agent sees the optimizer steps of a script that never calls KeepStep."""

from pathlib import Path

import pytest

from tests.keepstep.warm import WarmLauncher
from tests.workers.make import order, silent
from workers.agent.ranks.rank_reports import StepTimeWindow
from workers.agent.ranks.watched_rank import WatchedRank

pytestmark = pytest.mark.slow


def run_and_watch(warm: WarmLauncher, shm: Path, style: str) -> WatchedRank:
    """Run ``never_calls.py`` in one of its styles, and return the agent's view of the rank."""
    warm.run(shm, 1, f"never_calls.py {style}", [0])
    assert ("counting them failed" in warm.text(0)) == (style == "unusual")
    rank = WatchedRank(silent(0, generation=warm.generation, pid=None), order(), StepTimeWindow(), shm, [])
    rank.read_status_page()
    return rank


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("style", "step", "loaded"),
    [
        *((style, 5, 0) for style in ("two", "groups", "subclass", "warmup", "switches", "loads-late")),
        ("sgd", 5, None),
        *((style, None, None) for style in ("calls", "compiled", "unusual")),
        ("loads", 105, 100),
    ],
)
def test_each_step_counts_once(warm: WarmLauncher, shm: Path, style: str, step: int | None, loaded: int | None) -> None:
    report = run_and_watch(warm, shm, style).report
    assert (report.step, report.loaded_step, report.restored_at) == (step, loaded, None)


@pytest.mark.parametrize("style", ["other-weights", pytest.param("two", marks=pytest.mark.exhaustive)])
def test_a_new_optimizer_is_no_sign_of_starting_over_if_the_script_has_changed_it_before(warm: WarmLauncher, shm: Path, style: str) -> None:
    run_and_watch(warm, shm, "rounds")
    assert run_and_watch(warm, shm, style).report.loaded_step is None


def test_an_evaluation_is_work_between_steps(warm: WarmLauncher, shm: Path) -> None:
    times = run_and_watch(warm, shm, "evaluates").report.times
    assert (times.steps, times.data_wait, times.between_steps > 1) == (4, None, True)


def test_a_slow_batch_is_a_wait_for_data(warm: WarmLauncher, shm: Path) -> None:
    times = run_and_watch(warm, shm, "waits-for-data").report.times
    assert times.data_wait > 1
    assert times.between_steps == 0


def test_counted_steps_vanish_when_the_script_calls_start(warm: WarmLauncher, shm: Path) -> None:
    rank = run_and_watch(warm, shm, "two")
    rank.status_page.attach()
    rank.read_status_page()
    assert (rank.report.counted, rank.report.step, rank.report.new_step_at) == (False, None, None)
