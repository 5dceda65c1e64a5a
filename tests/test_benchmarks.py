"""How the benchmarks evaluate the logs of ranks, and whether the benchmarks that need no cluster run."""

from itertools import accumulate
from pathlib import Path
from types import ModuleType

import pytest

from benchmarks import busy_queue, scheduler
from benchmarks.bad_month.progress import Progress
from benchmarks.bad_month.schedule import OUTAGES, Fault, plan_strikes
from orchestrator.scheduling.model import SchedulerConfig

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


def log_two_kills(goodput: ModuleType) -> tuple[list, list[float]]:
    """Steps take 1.25 s. Each kill comes 0.5 s into a step, and leaves a gap of 10 s. Five steps are repeated, and then one."""
    steps, at = [], 0.0
    for pid, first, last in ((OLD, 0, 40), (NEW, 36, 80), (33, 80, 81)):
        steps += [goodput.Step(at + 1.25 * (number - first), number, pid) for number in range(first, last + 1)]
        at = steps[-1].at + 10
    return steps, [50.5, 115.5]


def test_lost_time_is_split_into_its_causes(goodput: ModuleType) -> None:
    loss = goodput.split_loss(*log_two_kills(goodput), bare_step_s=[1.0], every_s=60)
    assert loss.repeated_s == [5.5, 1.5]
    assert loss.restart_s == [8.5, 8.5]
    assert loss.steady_s == pytest.approx([10, 10])


def test_the_parts_add_up_to_the_time_beyond_a_bare_run(goodput: ModuleType) -> None:
    steps, killed_at = log_two_kills(goodput)
    loss = goodput.split_loss(steps, killed_at, bare_step_s=[1.0], every_s=steps[-1].at / 2)
    assert 2 * loss.total_s == pytest.approx(steps[-1].at - steps[-1].step)


def test_a_rival_saves_at_youngs_interval(goodput: ModuleType) -> None:
    """Steps take 0.5 s. A save adds 2 s to three steps, and the first one more."""
    seconds = [0.5 + {0: 0.2, 1: 1.5, 2: 0.3}.get(number % 8, 0) * (5 if number < 16 else 1) for number in range(1, 40)]
    warm_up = [goodput.Step(at, number, OLD) for number, at in enumerate(accumulate(seconds), start=1)]
    assert goodput.choose_interval(warm_up, every_s=100) == 40


def test_a_repeated_step_must_have_the_same_weights(goodput: ModuleType) -> None:
    with pytest.raises(RuntimeError, match="step 5"):
        goodput.check_weights([goodput.Step(1.0, 5, OLD, checksum=1), goodput.Step(2.0, 5, NEW, checksum=2)])


def test_only_the_generated_table_of_the_page_is_renewed(goodput: ModuleType, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    report = __import__("goodput_report")
    old = report.PAGE.read_text()
    monkeypatch.setattr(report, "PAGE", tmp_path / "page.md")
    report.PAGE.write_text(old)
    ours = report.Loss(steady_s=[2] * 4, repeated_s=[2, 2], restart_s=[4, 4], bare_step_s=[1.0, 1.0], save_steps=9)
    rival = report.Loss(steady_s=[10] * 4, repeated_s=[3, 7], restart_s=[5, 5], bare_step_s=[1.0, 1.0], save_steps=20)
    report.renew_page(report.format_table({1: {"KeepStep": ours, "torchrun": rival}}, 100))
    new = report.PAGE.read_text()
    # The rival's 20 s have a standard error of a tenth, and t is 12.706.
    assert "| 80.0 % | 20.0 s | 10.0 s | 5.0 s | 5.0 s | 20 steps | 0.40 times as much (0.11 to 1.43)" in new
    assert (new.split(report.BEGIN)[0], new.split(report.END)[1]) == (old.split(report.BEGIN)[0], old.split(report.END)[1])


def test_the_interval_of_few_ratios_is_as_wide_as_students_t(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(FOLDER))
    # The logarithms have a standard error of log(1.1) / sqrt(3), and t is 4.303.
    assert __import__("overhead").describe_ratios([1 / 1.1, 1.0, 1.1], 3) == "1.000 (0.789 to 1.267)"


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
