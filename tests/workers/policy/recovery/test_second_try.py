"""The try after an error of the script: when it starts, from which state, and what the owner reads."""

from dataclasses import replace

import pytest

from keepstep.protocol.report import Source
from keepstep.protocol.verification import SketchHeader, Verification
from tests.workers.make import (
    GENERATION,
    NOW,
    RAISED,
    error,
    group,
    observe,
    observe_ranks,
    rank,
    spec,
    status,
    stored_snapshot,
)
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.machine import decide_group
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring, Training

AUTO_BUDGET = spec(max_user_errors="auto")
EARLIER_ERROR = Failure(NOW - 600, FailureClass.USER, "exception", "ValueError", 20)
REPEAT = RestoreOrder(Source.MEMORY, 39)
KILLED = replace(RAISED, error=None, exit_code=None, signal=9)


def count_warnings(after: Group) -> int:
    return [event.reason for event in after.event_log.events].count("WorkSkipped")


@pytest.mark.parametrize(
    ("failed", "base", "restored", "warnings"),
    [
        pytest.param(RAISED, 39, 39, 0, id="the failed code runs again"),
        pytest.param(replace(RAISED, error=error("MemoryError", "")), 39, 39, 0, id="code that ran out of memory runs again"),
        pytest.param(replace(RAISED, step=41), 39, 40, 0, id="the newest snapshot is already before the failed code"),
        pytest.param(RAISED, 30, 40, 1, id="going back would take too long"),
        pytest.param(KILLED, 39, 40, 0, id="the script has not failed"),
    ],
)
def test_a_restart_after_a_script_error_repeats_the_failed_code_or_warns_that_it_skips_it(
    failed: RankReport, base: int, restored: int, warnings: int
) -> None:
    stopping = decide_group(
        group(Training(NOW - 10), given=AUTO_BUDGET), observe_ranks(rank(0, restored=0), replace(failed, restored=0)), NOW
    ).group
    proven = (SketchHeader(base, base + 1, GENERATION, 2, 60.0, Verification.EXACT),)
    seen = observe(*(status(i, own_snapshots=(stored_snapshot(i, base), stored_snapshot(i, 40)), sketches=proven) for i in (0, 1)))
    launching = decide_group(stopping.enter(Restoring(NOW)), seen, NOW).group
    assert (launching.restore.step, count_warnings(launching)) == (restored, warnings)


@pytest.mark.parametrize(("step_s", "failures", "pause_s"), [(1, (), 0), (90, (), 72), (1e9, (), 180), (1e9, (EARLIER_ERROR,), 12)])
def test_the_pause_is_a_share_of_the_training_since_the_last_error(step_s: float, failures: tuple[Failure, ...], pause_s: int) -> None:
    """The pause is 2% of that time, and at most 180 s. The job has made 40 steps."""
    seen = observe_ranks(rank(0), replace(RAISED, step_seconds=step_s))
    assert (
        decide_group(group(Training(NOW - 10), given=AUTO_BUDGET, failures=failures), seen, NOW).group.history.not_before == NOW + pause_s
    )


@pytest.mark.parametrize("name", ["ValueError", "Long" * 30])
def test_only_an_error_that_returns_is_the_users(name: str) -> None:
    seen = observe_ranks(rank(0, restored=0), replace(RAISED, restored=0, error=error(name, "bad sample")))
    first = decide_group(group(Training(NOW - 10), given=AUTO_BUDGET), seen, NOW).group
    second = decide_group(group(Training(NOW - 10), given=AUTO_BUDGET, restore=REPEAT, failures=first.history.failures), seen, NOW).group
    assert [each.history.incidents[-1].kind for each in (first, second)] == ["unknown", "user_error"]
