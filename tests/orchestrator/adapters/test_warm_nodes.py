"""The server's part in warm nodes."""

from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.adapters.ray.idle_workers import REFILL_DELAY_S, WORKER_START_S, refill
from orchestrator.settings import load


@pytest.mark.parametrize(
    ("due_at", "idle", "expected"),
    [(-1, 1, (False, None)), (None, 0, (False, REFILL_DELAY_S)), (1, 0, (False, 1)), (0, 0, (True, WORKER_START_S))],
)
def test_a_used_worker_is_replaced_once_after_a_delay(due_at: float | None, idle: int, expected: tuple[bool, float | None]) -> None:
    assert refill(due_at, idle, now=0) == expected


def test_the_setting(tmp_path: Path) -> None:
    assert load(tmp_path).warm == ("pytorch", "tensorflow", "jax")
    assert load(tmp_path, warm_frameworks="jax, pytorch").warm == ("jax", "pytorch")
    assert load(tmp_path, warm_frameworks="off").warm == ()
    with pytest.raises(SettingsError, match=r"warm_frameworks: .*must be all, off, or some of pytorch,"):
        load(tmp_path, warm_frameworks="torch")
