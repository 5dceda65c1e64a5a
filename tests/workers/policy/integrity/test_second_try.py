"""The try after an error of the script: when it starts, from which state, and what the owner reads."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from keepstep.protocol.verification import SketchHeader, Verification
from tests.workers.make import GENERATION, NOW, RAISED, change_group, error, group, held, look, rank, ranks_seen, recovery, spec, status
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import Failure, FailureClass
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.integrity.second_try import settle_errors
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.recovery.budget import charge_failure
from workers.policy.restart import decide_group
from workers.policy.shutdown import finish_group

AUTO = spec(max_user_errors="auto")
EARLIER = Failure(NOW - 600, FailureClass.USER, "exception", "ValueError", 20)
ERROR = replace(EARLIER, step=40, rerun_step=40)
CRASH = replace(ERROR, kind=FailureClass.INFRASTRUCTURE, cause="signal", signature="signal SIGSEGV")
REPEAT = RestoreOrder(Source.MEMORY, 39, newest_step=40, held_step=40)
NEWEST = RestoreOrder(Source.MEMORY, 40)


def count_warnings(after: Group) -> int:
    return [event.reason for event in after.event_log.events].count("WorkSkipped")


@pytest.mark.parametrize(
    ("base", "changes", "expected"),
    [
        pytest.param(39, {}, 39, id="one step"),
        pytest.param(39, {"failures": (EARLIER,)}, 40, id="an error that is over"),
        pytest.param(39, {"failures": (replace(ERROR, rerun_step=41),)}, 40, id="repeated anyway"),
        pytest.param(39, {"failures": (CRASH,)}, 39, id="a crash"),
        pytest.param(38, {"failures": (CRASH,)}, 38, id="may cost two steps"),
        pytest.param(37, {"failures": (replace(CRASH, step=20, rerun_step=None), CRASH)}, 40, id="but never three"),
        pytest.param(39, {"failures": (CRASH, replace(CRASH, signature="hang"))}, 40, id="and gets one test"),
        pytest.param(30, {}, 40, id="too costly for a first error"),
        pytest.param(30, {"failures": (EARLIER, ERROR)}, 30, id="but not if it returns"),
        pytest.param(39, {"restore": REPEAT, "recovery": recovery()}, 40, id="the step cannot be repeated"),
        pytest.param(39, {"restore": REPEAT, "recovery": recovery(), "generation": GENERATION - 1}, 39, id="a kill in the second try"),
        pytest.param(39, {"given": spec(verification="skip")}, 40, id="skip"),
    ],
)
def test_the_restored_step(base: int, changes: dict[str, Any], expected: int) -> None:
    proven = (SketchHeader(base, base + 1, GENERATION, 2, 60.0, Verification.EXACT),)
    seen = look(*(status(i, own_snapshots=(held(i, base), held(i, 40)), sketches=proven) for i in (0, 1)))
    restore = decide_group(group(CoordinatorState.LOCATING, **{"failures": (ERROR,)} | changes), seen, NOW).group.restore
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
    after = group(CoordinatorState.TRAINING, failures=(ERROR,), restore=restore, reports_steps=restore is not None)
    for _ in range(2):
        after = decide_group(after, ranks_seen(rank(0, **facts), rank(1, **facts)), NOW).group
    assert (count_warnings(after), after.history.failures[0].rerun_step) == (warnings, rerun_step)


@pytest.mark.parametrize(("restore", "step", "warnings"), [(REPEAT, 40, 0), (REPEAT, None, 1), (NEWEST, None, 1)])
def test_an_error_after_the_last_step(restore: RestoreOrder, step: int | None, warnings: int) -> None:
    ranks = tuple(rank(i, step=step, restored=restore.step, exit_code=0, ended_at=NOW) for i in (0, 1))
    after = finish_group(
        group(CoordinatorState.FINISHING, failures=(ERROR,), restore=restore, ranks=ranks), ranks_seen(*ranks), NOW + 9999
    ).group
    assert (after.result.outcome, count_warnings(after)) == ("SUCCEEDED", warnings)


@pytest.mark.parametrize(("step_s", "failures", "pause_s"), [(1, (), 0), (90, (), 72), (1e9, (), 180), (1e9, (EARLIER,), 12)])
def test_the_pause_is_a_share_of_the_training_since_the_last_error(step_s: float, failures: tuple[Failure, ...], pause_s: int) -> None:
    seen = ranks_seen(rank(0), replace(RAISED, step_seconds=step_s))
    assert (
        decide_group(group(CoordinatorState.TRAINING, given=AUTO, failures=failures), seen, NOW).group.history.not_before == NOW + pause_s
    )


@pytest.mark.parametrize("name", ["ValueError", "Long" * 30])
def test_only_an_error_that_returns_is_the_users(name: str) -> None:
    seen = ranks_seen(rank(0, restored=0), replace(RAISED, restored=0, error=error(name, "bad sample")))
    first = decide_group(group(CoordinatorState.TRAINING, given=AUTO), seen, NOW).group
    second = decide_group(group(CoordinatorState.TRAINING, given=AUTO, restore=REPEAT, failures=first.history.failures), seen, NOW).group
    assert [each.history.incidents[-1].kind for each in (first, second)] == ["unknown", "user_error"]
    assert first.event_log.events[-1].message.startswith("cause unclear: rank 1 raised")


def test_code_that_lacked_memory_runs_again_at_once() -> None:
    seen = ranks_seen(rank(0, step=41), replace(RAISED, error=error("MemoryError", ""), step_seconds=1e9))
    after = decide_group(group(CoordinatorState.TRAINING), seen, NOW).group
    assert (after.history.failures[-1].rerun_step, after.history.not_before) == (40, NOW)


SEGFAULT = FailureVerdict(FailureClass.INFRASTRUCTURE, FailureCause.SIGNAL, 0, "", "signal SIGSEGV", NOW, signal=11)
HANG = FailureVerdict(FailureClass.UNKNOWN, FailureCause.HANG, 0, "", "hang at evaluate", NOW)


def crash(before: Group, verdict: FailureVerdict, reached: int, **facts: Any) -> Group:
    ranks = (rank(0, **{"step": reached, "restored": 0} | facts), rank(1, step=reached, restored=0))
    return charge_failure(change_group(before, best_step=reached, ranks=ranks, reports_steps=True), NOW, verdict)[0]


def train_past(before: Group, step: int, start: int) -> Group:
    ranks = tuple(rank(i, step=step + 1, restored=start) for i in (0, 1))
    return settle_errors(replace(before, ranks=ranks, restore=RestoreOrder(Source.MEMORY, start)), NOW)


@pytest.mark.parametrize(
    ("verdict", "facts", "rerun_step"),
    [
        pytest.param(SEGFAULT, {}, 40, id="segfault"),
        pytest.param(HANG, {"step": 39}, 39, id="another rank is ahead"),
        pytest.param(replace(HANG, rank=None), {}, 40, id="all ranks hang"),
        pytest.param(SEGFAULT, {"step": None}, None, id="during the restart"),
        pytest.param(SEGFAULT, {"step": 30}, None, id="in code that has passed before"),
        pytest.param(SEGFAULT, {"restored": None}, None, id="without snapshots"),
        pytest.param(replace(HANG, kind=FailureClass.INFRASTRUCTURE), {}, None, id="SIGSTOP"),
        pytest.param(replace(SEGFAULT, signal=9), {}, None, id="SIGKILL"),
        pytest.param(replace(HANG, drill="hang"), {}, None, id="drill"),
        pytest.param(replace(SEGFAULT, cause=FailureCause.NODE_LOST, rank=None), {}, None, id="lost node"),
        pytest.param(replace(SEGFAULT, cause=FailureCause.AGENT_LOST, rank=None), {}, None, id="lost agent"),
    ],
)
def test_which_crashes_run_again(verdict: FailureVerdict, facts: dict[str, Any], rerun_step: int | None) -> None:
    assert crash(group(CoordinatorState.TRAINING), verdict, 40, **facts).history.failures[-1].rerun_step == rerun_step


@pytest.mark.parametrize(
    ("steps_and_starts", "warnings"),
    [
        pytest.param([(20, 19), (30, 29), (40, 39)], 0, id="a failing node"),
        pytest.param([(7, None), (7, 7), (31, None), (31, 31)], 2, id="each evaluation"),
        pytest.param([(7, None), (7, 6)], 0, id="the third try passes"),
        pytest.param([(7, 7)], 0, id="untested once"),
        pytest.param([(7, 7), (31, 31)], 1, id="untested twice in a row"),
        pytest.param([(7, 7), (20, 19), (31, 31)], 0, id="a test has passed in between"),
    ],
)
def test_a_skipped_crash_warns_if_it_recurs(steps_and_starts: list[tuple[int, int | None]], warnings: int) -> None:
    after = group(CoordinatorState.TRAINING)
    for step, start in steps_and_starts:
        after = crash(after, SEGFAULT, step)
        after = after if start is None else train_past(after, step, start)
    assert count_warnings(after) == warnings


@pytest.mark.parametrize("signal", [9, 11])
@pytest.mark.parametrize(("start", "warnings"), [(39, 0), (40, 1)])
def test_an_interrupted_rerun_warns_only_if_no_other_follows(signal: int, start: int, warnings: int) -> None:
    before = crash(group(CoordinatorState.TRAINING, restore=REPEAT, has_progressed=False), SEGFAULT, 40)
    facts: dict[str, Any] = {"step": None, "restored": 39, "restored_at": NOW}
    after = decide_group(before, ranks_seen(rank(0, **facts), rank(1, signal=signal, ended_at=NOW, **facts)), NOW).group
    assert after.stage is CoordinatorState.STOPPING
    assert count_warnings(train_past(after, 40, start)) == warnings


@pytest.mark.parametrize(
    ("verdict", "starts"),
    [(HANG, [39, 40]), (SEGFAULT, [39, 40]), (replace(SEGFAULT, signal=9), [39, 39])],
    ids=["hang", "segfault", "kills say nothing"],
)
def test_a_rerun_that_fails_twice_before_its_step_gives_way_to_the_newest_state(verdict: FailureVerdict, starts: list[int]) -> None:
    proven = (SketchHeader(39, 40, GENERATION, 2, 60.0, Verification.EXACT),)
    seen = look(*(status(i, own_snapshots=(held(i, 39), held(i, 40)), sketches=proven) for i in (0, 1)))
    after = crash(group(CoordinatorState.LOCATING, restore=REPEAT, recovery=recovery(), generation=GENERATION - 1), SEGFAULT, 40)
    for start in starts:
        after = crash(after, verdict, 40, step=None, restored=39)
        assert decide_group(after.with_history(not_before=NOW), seen, NOW).group.restore.step == start


def test_a_rerun_that_raises_in_the_code_that_crashed_warns() -> None:
    before = crash(group(CoordinatorState.TRAINING, restore=REPEAT, has_progressed=False, recovery=recovery()), SEGFAULT, 40)
    seen = ranks_seen(rank(0, restored=39), replace(RAISED, restored=39, error=error("FileExistsError", "half of an export")))
    decision = decide_group(before, seen, NOW)
    assert decision.reason == "RepeatAbandoned"
    assert count_warnings(train_past(decision.group, 40, 40)) == 1
