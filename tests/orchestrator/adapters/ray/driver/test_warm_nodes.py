"""The server's part in warm nodes."""

from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.adapters.ray.driver.idle_workers import (
    ALERT_S,
    REFILL_DELAY_S,
    WORKER_START_S,
    RefillState,
    decide_refill,
    may_rest,
    skip_delay,
)
from orchestrator.settings import load_server_settings
from workers.contract.health import WarmPolicy


@pytest.mark.parametrize(
    ("due_at", "idle", "used", "has_job", "starts", "next_due_at"),
    [
        pytest.param(-1, 1, {7}, True, False, None, id="it has one"),
        pytest.param(None, 0, {7, 8}, True, False, REFILL_DELAY_S, id="a job took it"),
        pytest.param(None, 0, {7, 8}, False, True, WORKER_START_S, id="the monitor took it"),
        pytest.param(1, 0, {7}, True, False, 1, id="not yet due"),
        pytest.param(0, 0, {7}, True, True, WORKER_START_S, id="due"),
        pytest.param(50, 0, set(), False, False, 50, id="still starting"),
        pytest.param(50, 0, {7, 8}, True, False, REFILL_DELAY_S, id="taken before we saw it"),
    ],
)
def test_a_used_worker_is_replaced_once(
    due_at: float | None, idle: int, used: set[int], has_job: bool, starts: bool, next_due_at: float | None
) -> None:
    pids = frozenset(used)
    assert decide_refill(RefillState(due_at, frozenset({7})), idle, pids, has_job, now=0) == (starts, (next_due_at, pids))


def test_checks_rest_only_when_no_worker_is_missing_or_about_to_be_taken() -> None:
    assert may_rest([RefillState(), RefillState()], ALERT_S)
    assert not may_rest([RefillState(), RefillState()], ALERT_S - 1)
    assert not may_rest([RefillState(), RefillState(due_at=0.0)], 10 * ALERT_S)


def test_the_setting(tmp_path: Path) -> None:
    assert load_server_settings(tmp_path).warm == WarmPolicy(("pytorch", "tensorflow", "jax"), ahead=False)
    assert load_server_settings(tmp_path, warm_frameworks="jax, pytorch").warm == WarmPolicy(("jax", "pytorch"), ahead=True)
    assert load_server_settings(tmp_path, warm_frameworks="off").warm == WarmPolicy(())
    with pytest.raises(SettingsError, match=r"warm_frameworks: .*must be auto, all, off, or some of pytorch,"):
        load_server_settings(tmp_path, warm_frameworks="torch")


def test_the_end_of_a_job_skips_the_delay_but_starts_no_second_worker() -> None:
    used = frozenset({7})
    starts, known = decide_refill(RefillState(), 0, used, True, 0.0)
    assert not starts
    for now, expected in ((1.0, True), (1.1, False)):
        starts, known = decide_refill(skip_delay(known, now), 0, used, False, now)
        assert starts == expected
