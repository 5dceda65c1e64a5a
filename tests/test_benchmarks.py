"""How the benchmarks evaluate the logs of ranks, and whether the benchmarks that need no cluster run."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from benchmarks import busy_queue, scheduler
from benchmarks.bad_month.progress import Progress
from benchmarks.bad_month.schedule import OUTAGES, Fault, plan_strikes
from orchestrator.core.model.workloads import SchedulerConfig

FOLDER = Path(__file__).parents[1] / "benchmarks"
OLD, NEW = 11, 22


@pytest.fixture
def kills(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(FOLDER))
    return __import__("kills")


@pytest.fixture
def goodput(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(FOLDER))
    return __import__("goodput")


def test_cost_of_a_kill(kills: ModuleType) -> None:
    before = [kills.Step(1.0, 1, OLD), kills.Step(2.0, 2, OLD)]
    assert kills.cost([*before, kills.Step(4.0, 3, NEW)], at=2.5) == (1.5, 0)
    survivor = kills.Step(2.6, 3, OLD)  # logged after the kill of another rank: known, and so not new when it is done again
    assert kills.cost([*before, survivor], at=2.5) is None
    assert kills.cost([*before, survivor, kills.Step(4.0, 3, NEW)], at=2.5) is None
    assert kills.cost([*before, survivor, kills.Step(4.0, 3, NEW), kills.Step(5.0, 4, NEW)], at=2.5) == (2.5, 1)


def test_cost_counts_what_a_second_failure_repeats(kills: ModuleType) -> None:
    steps = [kills.Step(1.0, 5, OLD), kills.Step(3.0, 5, NEW), kills.Step(5.0, 5, 33), kills.Step(6.0, 6, 33)]
    assert kills.cost(steps, at=1.5) == (4.5, 2)


def test_first_and_later_recoveries_are_shown_apart(kills: ModuleType) -> None:
    recovery, scale = __import__("recovery"), __import__("scale")
    ours = [kills.Cost(3.0, 1), kills.Cost(1.0, 0), kills.Cost(2.0, 0)]
    table = recovery.table(2, {"api": recovery.Measured(costs=ours), "torchrun": recovery.Measured(costs=[kills.Cost(6.0, 5)] * 2)})
    assert "| first | 3.000 / 3.000 / 3.000 | 1 (1) |" in table
    assert "| later | 1.500 / 1.000 / 2.000 | 0 (0) |" in table
    assert "| later | 6.000 / 6.000 / 6.000 | 5 (5) | 4 / 3 / 6 |" in table
    seen = SimpleNamespace(name="KeepStep", stalls=[0.01], costs={"rank": ours, "node": ours[2:]})
    rows = scale.beside_peers("small", [seen], SimpleNamespace(copy_s=1.0)).splitlines()[2:]
    assert [row.split(" | ")[4][:3] for row in rows] == ["3.0", "1.5", "2.0"]


def test_goodput_of_a_run_with_one_kill(kills: ModuleType, goodput: ModuleType) -> None:
    """A step a second for 50 s, 10 s of silence, 5 steps again, 35 new ones."""
    first = [kills.Step(float(n), n, OLD) for n in range(1, 51)]
    second = [kills.Step(60.0 + n, 45 + n, NEW) for n in range(1, 41)]
    seen = goodput.judge([*first, *second], [50.5], 100.0)
    assert seen.new_steps == 85
    assert seen.step_seconds == pytest.approx(1.0)
    assert seen.goodput == pytest.approx(0.85)
    assert seen.costs == [(15.5, 5)]


def test_a_kill_without_return_counts_as_such(kills: ModuleType, goodput: ModuleType) -> None:
    seen = goodput.judge([kills.Step(float(n), n, OLD) for n in range(1, 51)], [50.5], 100.0)
    assert (seen.kills, seen.costs, seen.goodput) == (1, [], pytest.approx(0.5))


@pytest.mark.exhaustive
def test_a_turn_of_undisturbed_training_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(FOLDER))
    overhead = __import__("overhead")
    monkeypatch.setattr(overhead, "SETTLE_S", 1.0)
    monkeypatch.setenv(overhead.MARK, "")  # put back afterwards
    bare, _ = overhead.pair(20)
    turn = overhead.measure(bare, ranks=2, seconds=1.0)
    assert turn.step > 0.01  # the half that is sleep
    assert (turn.inside, turn.beside) == ([], 0.0)
    kept = overhead.Turn(turn.step * 1.1, [0.001, 0.003], turn.queued, turn.others)
    figures = overhead.summarize([(turn, kept)])
    assert figures["ratio (95 % interval)"] == "1.1000"
    assert figures["fixed cost: the median `run.step`, µs"] == "2000"


def test_the_interval_of_few_ratios_is_as_wide_as_students_t(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(FOLDER))
    # The logarithms have a standard error of log(1.1) / sqrt(3), and t is 4.303.
    assert __import__("overhead").describe_ratios([1 / 1.1, 1.0, 1.1], 3) == "1.000 (0.789 to 1.267)"


def test_the_idle_meter_counts_only_its_own_processes_from_its_start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.syspath_prepend(str(FOLDER))
    idle = __import__("idle")
    (script := tmp_path / "work.py").write_text("import os, signal\nwhile True: os.kill(os.getpid(), signal.SIGSTOP); sum(range(10**6))")
    with subprocess.Popen([sys.executable, "-S", script], env={idle.MARK: str(tmp_path)}) as process:
        try:
            os.waitpid(process.pid, os.WUNTRACED)
            meter = idle.Meter(tmp_path)
            resting = meter.read()
            process.send_signal(signal.SIGCONT)
            os.waitpid(process.pid, os.WUNTRACED)
            working = meter.read()
        finally:
            process.kill()
    assert list(working.by_program) == ["work.py"]
    assert resting.total.cpu < working.total.cpu
    assert working.total.pss > 0


@pytest.mark.exhaustive
def test_short_jobs_first_shorten_the_mean_wait_and_waste_little() -> None:
    rows = scheduler.made_up(4, 300)
    fifo, short = (scheduler.figures(*scheduler.replay(rows, 4, SchedulerConfig(order), 20.0)) for order in ("fifo", "least_run_time"))
    assert 0 < 2 * short["mean_wait_h"] < fifo["mean_wait_h"]
    assert 0 < fifo["waste"] < short["waste"] < 0.01


@pytest.mark.slow
def test_small_jobs_that_fit_beside_a_claim_do_not_use_up_the_search_for_victims() -> None:
    assert busy_queue.measure(1000, 1500, 3)["claims"] > 30


def test_the_bad_month_keeps_bursts_and_has_every_outage() -> None:
    rows = [("0", "0", "GPU"), ("50", "1", "Motherboard"), ("900", "2", "NIC")]
    trace = [{"start_s": at, "node": node, "class": kind, "level": "Hardware Failure"} for at, node, kind in rows]
    month = plan_strikes(trace, 400)
    assert month[:2] == plan_strikes(trace, 3) == [(Fault("gpu_error", 0), Fault("power_loss", 1)), (Fault("link_down", 2),)]
    assert {kind for strike in month for kind, _ in strike} > {*OUTAGES, "death_at_start"}


def test_the_bad_month_counts_repeated_steps_in_whole_lines(tmp_path: Path) -> None:
    (tmp_path / "rank-0").write_text("".join(f"1.5 {step} 7 host-2\n" for step in (1, 2, 3, 2, 3, 4)) + "1.5 5")
    progress = Progress(tmp_path)
    assert (progress.best_step(), progress.count_repeated()) == (4, 2)
