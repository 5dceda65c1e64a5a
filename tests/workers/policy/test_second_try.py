"""The try after an error of the script: when it starts, from which state, and what the owner reads."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from keepstep.protocol.verification import SketchHeader, Verification
from tests.workers.make import GENERATION, NOW, RAISED, error, group, held, look, rank, ranks_seen, recovery, spec, status
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import Failure, FailureClass
from workers.policy.budget import charge
from workers.policy.causes import Cause
from workers.policy.ending import finish
from workers.policy.group import Group, Stage
from workers.policy.restart import decide_group
from workers.policy.verdict import Verdict

AUTO = spec(max_user_errors="auto")
EARLIER = Failure(NOW - 600, FailureClass.USER, "exception", "ValueError", 20)
ERROR = replace(EARLIER, step=40, rerun_step=40)
REPEAT = RestoreOrder(Source.MEMORY, 39, newest_step=40, held_step=40)
NEWEST = RestoreOrder(Source.MEMORY, 40)


def count_warnings(after: Group) -> int:
    return [event.reason for event in after.events].count("WorkSkipped")


@pytest.mark.parametrize(
    ("base", "changes", "expected"),
    [
        pytest.param(39, {}, 39, id="one step"),
        pytest.param(39, {"failures": (EARLIER,)}, 40, id="an error that is over"),
        pytest.param(39, {"failures": (replace(ERROR, rerun_step=41),)}, 40, id="repeated anyway"),
        pytest.param(39, {"failures": (replace(ERROR, kind=FailureClass.INFRASTRUCTURE),)}, 40, id="a crash costs no step"),
        pytest.param(30, {}, 40, id="too costly for a first error"),
        pytest.param(30, {"failures": (EARLIER, ERROR)}, 30, id="but not if it returns"),
        pytest.param(39, {"restore": REPEAT, "recovery": recovery()}, 40, id="the step cannot be repeated"),
        pytest.param(39, {"restore": REPEAT, "recovery": recovery(), "generation": GENERATION - 1}, 39, id="a kill in the second try"),
        pytest.param(39, {"given": spec(verification="skip")}, 40, id="skip"),
    ],
)
def test_the_restored_step(base: int, changes: dict[str, Any], expected: int) -> None:
    proven = (SketchHeader(base, base + 1, GENERATION, 2, 60.0, Verification.EXACT),)
    seen = look(*(status(i, holdings=(held(i, base), held(i, 40)), sketches=proven) for i in (0, 1)))
    restore = decide_group(group(Stage.LOCATING, **{"failures": (ERROR,)} | changes), seen, NOW).group.restore
    assert (restore.step, restore.reached_step) == (expected, 40)


@pytest.mark.parametrize(
    ("restore", "facts", "warnings", "rerun_step"),
    [
        (REPEAT, {"step": 40, "restored": 39}, 0, 40),
        (REPEAT, {"step": 41, "restored": 39}, 0, None),
        (NEWEST, {"step": 41, "restored": 40}, 1, None),
        (None, {"step": 41, "counted": True, "reports_steps": False, "loaded_step": 30}, 0, None),
        (None, {"step": 41, "counted": True, "reports_steps": False, "loaded_step": 40}, 1, None),
        (None, {"step": 41, "counted": True, "reports_steps": False}, 1, None),
    ],
)
def test_a_skipped_error_warns_once(restore: RestoreOrder | None, facts: dict[str, Any], warnings: int, rerun_step: int | None) -> None:
    after = group(Stage.TRAINING, failures=(ERROR,), restore=restore, reports_steps=restore is not None)
    for _ in range(2):
        after = decide_group(after, ranks_seen(rank(0, **facts), rank(1, **facts)), NOW).group
    assert (count_warnings(after), after.failures[0].rerun_step) == (warnings, rerun_step)


@pytest.mark.parametrize(("restore", "step", "warnings"), [(REPEAT, 40, 0), (REPEAT, None, 1), (NEWEST, None, 1)])
def test_an_error_after_the_last_step(restore: RestoreOrder, step: int | None, warnings: int) -> None:
    ranks = tuple(rank(i, step=step, restored=restore.step, exit_code=0, ended_at=NOW) for i in (0, 1))
    after = finish(group(Stage.FINISHING, failures=(ERROR,), restore=restore, ranks=ranks), ranks_seen(*ranks), NOW + 9999).group
    assert (after.outcome, count_warnings(after)) == ("SUCCEEDED", warnings)


@pytest.mark.parametrize(("step_s", "failures", "pause_s"), [(1, (), 0), (90, (), 72), (1e9, (), 180), (1e9, (EARLIER,), 12)])
def test_the_pause_is_a_share_of_the_training_since_the_last_error(step_s: float, failures: tuple[Failure, ...], pause_s: int) -> None:
    seen = ranks_seen(rank(0), replace(RAISED, step_seconds=step_s))
    assert decide_group(group(Stage.TRAINING, given=AUTO, failures=failures), seen, NOW).group.not_before == NOW + pause_s


@pytest.mark.parametrize("name", ["ValueError", "Long" * 30])
def test_only_an_error_that_returns_is_the_users(name: str) -> None:
    seen = ranks_seen(rank(0, restored=0), replace(RAISED, restored=0, error=error(name, "bad sample")))
    first = decide_group(group(Stage.TRAINING, given=AUTO), seen, NOW).group
    second = decide_group(group(Stage.TRAINING, given=AUTO, restore=REPEAT, failures=first.failures), seen, NOW).group
    assert [each.incidents[-1].kind for each in (first, second)] == ["unknown", "user_error"]
    assert first.events[-1].message.startswith("unknown: rank 1 raised")


def test_code_that_lacked_memory_runs_again_at_once() -> None:
    seen = ranks_seen(rank(0, step=41), replace(RAISED, error=error("MemoryError", ""), step_seconds=1e9))
    after = decide_group(group(Stage.TRAINING), seen, NOW).group
    assert (after.failures[-1].rerun_step, after.not_before) == (40, NOW)


SEGFAULT = Verdict(FailureClass.INFRASTRUCTURE, Cause.SIGNAL, 0, "", "signal SIGSEGV", NOW, signal=11)
HANG = Verdict(FailureClass.UNKNOWN, Cause.HANG, 0, "", "hang at evaluate", NOW)


@pytest.mark.parametrize(
    ("verdict", "steps", "facts", "warnings"),
    [
        pytest.param(SEGFAULT, (40,), {}, 0, id="once"),
        pytest.param(SEGFAULT, (40, 40), {}, 1, id="again after the repeated step"),
        pytest.param(SEGFAULT, (40, 40), {"step": None}, 0, id="during the restart"),
        pytest.param(SEGFAULT, (20, 30, 33, 40), {}, 1, id="every 10 steps"),
        pytest.param(HANG, (14, 27, 40), {}, 1, id="every 13 steps, counted from 0"),
        pytest.param(SEGFAULT, (7, 20, 31, 40), {}, 0, id="at random"),
        pytest.param(SEGFAULT, (16, 28, 40), {}, 0, id="by a timer"),
        pytest.param(SEGFAULT, (34, 37, 40), {}, 0, id="in quick succession"),
        pytest.param(HANG, (40, 40), {"os_state": "T"}, 0, id="SIGSTOP"),
        pytest.param(replace(SEGFAULT, signal=9), (40, 40), {}, 0, id="SIGKILL"),
        pytest.param(replace(HANG, drill="hang"), (40, 40), {}, 0, id="drills"),
    ],
)
def test_a_skipped_crash_warns_if_it_recurs(verdict: Verdict, steps: tuple[int, ...], facts: dict[str, Any], warnings: int) -> None:
    after = group(Stage.TRAINING, restore=NEWEST, reports_steps=True)
    for step in steps:
        after, _ = charge(replace(after, best_step=step, ranks=(rank(0, **{"step": step, "restored": 0} | facts),)), NOW, verdict)
    seen = ranks_seen(*(rank(i, step=41, restored=40) for i in (0, 1)))
    assert count_warnings(decide_group(after, seen, NOW).group) == warnings
