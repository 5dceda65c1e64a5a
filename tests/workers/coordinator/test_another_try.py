"""Real ranks whose errors earn another try, or do not."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.workers.local_agents import led_spec
from tests.workers.local_group import coordinated
from workers.contract.messages import GroupReport
from workers.policy.model.states import Ended

pytestmark = pytest.mark.exhaustive

SCRIPT = """
import errno, os
import numpy as np
import keepstep
generation = int(os.environ["KEEPSTEP_GENERATION"])
run = keepstep.start()
total = run.restore(total=np.zeros(1)).total
first = run.steps
while True:
    if {when}:
        raise {error}
    if run.steps == 30:
        break
    total = total + run.steps
    run.step(total=total)
assert total[0] == sum(range(30))
"""
# After the first error, the resume is proven, so verification alone would repeat no step.
BROKEN_EVALUATION = "(run.steps, generation) == (7, 0) or run.steps == 20 > first"
SEGFAULT = "os.kill(os.getpid(), 11)"
FAILED_READ, FULL_DISK = "OSError(errno.EIO, 'Input/output error')", "OSError(errno.ENOSPC, 'No space left on device')"


@pytest.mark.parametrize(
    ("when", "error", "expected", "words"),
    [
        pytest.param("(run.steps, generation) == (7, 0)", FAILED_READ, ("SUCCEEDED", 1, 30, False), "code 0", id="failed read"),
        pytest.param("(run.steps, generation) == (30, 0)", FAILED_READ, ("SUCCEEDED", 1, 30, False), "code 0", id="at the end"),
        pytest.param("run.steps == 7", "KeyError('lable')", ("FAILED", 2, 7, False), "a second try got no further", id="bug"),
        pytest.param(BROKEN_EVALUATION, "KeyError('lable')", ("FAILED", 3, 20, False), "a second try got no further", id="evaluation"),
        pytest.param("run.steps == 1 > first", "KeyError('lable')", ("SUCCEEDED", 1, 30, True), "code 0", id="no older snapshot"),
        pytest.param("run.steps > first", "KeyError('lable')", ("FAILED", 3, 3, True), "after each step", id="typo after run.step"),
        pytest.param("run.steps == 7 * (generation + 1)", "MemoryError", ("SUCCEEDED", 4, 30, False), "code 0", id="leak"),
        pytest.param(BROKEN_EVALUATION, SEGFAULT, ("SUCCEEDED", 2, 30, False), "code 0", id="segfault"),
        pytest.param("run.steps == 7", FULL_DISK, ("LOST", 2, 7, False), "Free some space", id="full disk"),
    ],
)
def test_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str, error: str, expected: tuple[object, ...], words: str) -> None:
    async def run() -> GroupReport:
        spec = led_spec(tmp_path, max_user_errors="auto")
        async with coordinated(spec, monkeypatch, SCRIPT.format(when=when, error=error)) as group:
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended), 120)
            return await group.coordinator.report()

    report = asyncio.run(run())
    is_warned = any(event.reason == "WorkSkipped" for event in report.events)
    assert (report.outcome, len(report.incidents), report.checkpoint_step, is_warned) == expected, report.events
    assert words in report.message
    assert all((each.lost_steps or 0) <= 1 for each in report.incidents)
