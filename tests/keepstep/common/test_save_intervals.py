"""The rule for intervals, and the measurement of a save's cost on the steps."""

import pytest

from keepstep.common.save_intervals import FailureRisk, SaveCost, SnapshotInterval, choose_checkpoint_interval, choose_interval

HOUR, MONTH = 3600.0, 30 * 86_400.0
YOUNG_JOB, OLD_JOB = FailureRisk(nodes=1, quiet_s=30.0), FailureRisk(nodes=1, quiet_s=MONTH)


@pytest.mark.parametrize(
    ("cost", "risk", "seconds"),
    [
        pytest.param(SaveCost(0.002), YOUNG_JOB, 1.9, id="a young job saves often"),
        pytest.param(SaveCost(0.5), OLD_JOB, 3012, id="an old job saves seldom"),
        pytest.param(SaveCost(0.5), OLD_JOB._replace(nodes=128), 266, id="more nodes fail more often"),
        pytest.param(SaveCost(0.5), YOUNG_JOB, 50, id="youth costs at most 1 %"),
        pytest.param(SaveCost(0.01, busy_s=40), YOUNG_JOB, 400, id="parity runs a tenth of the time"),
        pytest.param(SaveCost(0.5), FailureRisk(1, 100, recent_gap_s=180), 13.4, id="real failures count"),
        pytest.param(SaveCost(0.5, busy_s=40), FailureRisk(3, 100, recent_gap_s=180), 13.4, id="failures outweigh a busy network"),
        pytest.param(SaveCost(0.5, busy_s=40), FailureRisk(2, 100, recent_gap_s=180), 400, id="two nodes stay protected after failures"),
        pytest.param(SaveCost(0.5), OLD_JOB._replace(recent_gap_s=180), 3012, id="a series of failures ends"),
    ],
)
def test_the_interval_follows_cost_and_risk(cost: SaveCost, risk: FailureRisk, seconds: float) -> None:
    assert choose_interval(cost, risk) == pytest.approx(seconds, rel=0.01)


@pytest.mark.parametrize("write_s", [0.4, 100.0, 340.0])
def test_checkpoints_are_at_most_an_hour_apart(write_s: float) -> None:
    assert write_s + choose_checkpoint_interval(SaveCost(5.0, write_s), OLD_JOB) < HOUR


def test_slow_storage_is_written_a_tenth_of_the_time() -> None:
    assert choose_checkpoint_interval(SaveCost(0.1, busy_s=1000.0), OLD_JOB) == 9000


def train(interval: SnapshotInterval, steps: int, stall_s: float, slow_steps: tuple[float, ...] = (1.0,)) -> SnapshotInterval:
    """Make steps of 1 s. After each snapshot, its work goes on during steps that take ``slow_steps`` seconds."""
    left: list[float] = []
    for step in range(1, steps + 1):
        interval.observe_step(left.pop(0) if left else 1.0, has_snapshot_work=bool(left), has_pin=False)
        if step % interval.every == 0 and not left:
            interval.begin_save(is_checkpoint=False).stall_s += stall_s
            left = [slow_steps[0] + stall_s, *slow_steps[1:]]
    return interval


@pytest.mark.parametrize("nodes", [1, 2, 8])
@pytest.mark.parametrize("step_s", [0.02, 1.0, 1.7, 60.0])
def test_snapshots_of_a_terabyte_are_at_most_an_hour_apart(nodes: int, step_s: float) -> None:
    interval = SnapshotInterval(None, FailureRisk(nodes, quiet_s=0.0))
    interval.snapshots.assume(SaveCost(lost_s=40.0, busy_s=1000.0))
    for _ in range(int(HOUR / step_s)):
        interval.observe_step(step_s, has_snapshot_work=False, has_pin=False)
    assert HOUR / 2 < interval.decide() * step_s <= HOUR


def test_the_cost_includes_steps_that_the_snapshot_has_slowed_down() -> None:
    interval = train(SnapshotInterval(16, YOUNG_JOB), 200, stall_s=0.01, slow_steps=(1.5, 1.2, 1.0))
    assert interval.snapshots.cost == pytest.approx((0.71, 2.0))


def test_an_evaluation_after_each_snapshot_is_not_its_cost() -> None:
    interval = train(SnapshotInterval(16, YOUNG_JOB), 200, stall_s=0.01, slow_steps=(600.0,))
    assert interval.snapshots.cost.lost_s == pytest.approx(1.01)


def test_the_share_of_lost_time_follows_the_interval() -> None:
    assert train(SnapshotInterval(10, YOUNG_JOB), 1000, stall_s=0.01).lost_share == pytest.approx(0.001, rel=0.01)
