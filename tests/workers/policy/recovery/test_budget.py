"""Restart budgets: a failure and its history -> which budget pays, whether the job may continue, and if not, why."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import NEVER_RESTORES
from tests.workers.make import NO_RESTORE, NOW, group, rank, spec
from workers.contract.messages import Failure, FailureClass
from workers.policy.diagnosis.protection import DECLARED
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.integrity.rollback import abandon_states, record_rollback_target
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group, new_group
from workers.policy.model.states import Training
from workers.policy.recovery.budget import BUDGET_BY_CLASS, KEPT_FAILURES, OUT_OF_MEMORY_BUDGET, backoff_s, charge_failure

USER, MEMORY, DISK, INFRASTRUCTURE, UNKNOWN = (
    FailureClass.USER,
    FailureClass.OUT_OF_MEMORY,
    FailureClass.DISK_FULL,
    FailureClass.INFRASTRUCTURE,
    FailureClass.UNKNOWN,
)
LARGE_BUDGETS = {"max_user_errors": 99, "max_infrastructure": 99}


def verdict(kind: FailureClass, signature: str = "now") -> FailureVerdict:
    return FailureVerdict(kind, FailureCause.SIGNAL, 1, "rank 1 did it", signature, NOW)


def past_failures(
    kind: FailureClass, times: int, signature: str | None = None, step: int | None = None, ago: float = 60
) -> tuple[Failure, ...]:
    """Return earlier failures. By default, each has a different place, and the job has made no step since."""
    return tuple(Failure(NOW - ago, kind, FailureCause.SIGNAL, signature or f"past {i}", step if signature else 40) for i in range(times))


def training(failures: tuple[Failure, ...] = (), reports_steps: bool = True, **changes: Any) -> Group:
    return group(Training(NOW - 10), given=spec(**changes), failures=failures, reports_steps=reports_steps)


@pytest.mark.parametrize(
    ("kind", "before", "limits", "reason"),
    [
        pytest.param(USER, (), {}, "UserError", id="no user error is allowed"),
        pytest.param(USER, (), {"max_user_errors": 1}, None, id="one user error is allowed"),
        pytest.param(USER, past_failures(USER, 1), {"max_user_errors": 1}, "UserError", id="a second user error exceeds a budget of one"),
        pytest.param(
            USER, past_failures(INFRASTRUCTURE, 20), {"max_user_errors": 1}, None, id="infrastructure does not use the user's budget"
        ),
        pytest.param(MEMORY, past_failures(MEMORY, OUT_OF_MEMORY_BUDGET - 1), {}, None, id="the last restart of the memory budget"),
        pytest.param(MEMORY, past_failures(MEMORY, OUT_OF_MEMORY_BUDGET), {}, "BudgetSpent", id="memory spent"),
        pytest.param(MEMORY, past_failures(USER, 9), {}, None, id="user errors do not use the budget of memory"),
        pytest.param(INFRASTRUCTURE, past_failures(INFRASTRUCTURE, 19), {}, None, id="20th of infrastructure"),
        pytest.param(INFRASTRUCTURE, past_failures(INFRASTRUCTURE, 20), {}, "BudgetSpent", id="infrastructure spent"),
        pytest.param(INFRASTRUCTURE, past_failures(UNKNOWN, 20), {}, "BudgetSpent", id="unknown pays with infrastructure"),
        pytest.param(
            UNKNOWN, past_failures(INFRASTRUCTURE, 20), {}, "BudgetSpent", id="infrastructure failures use up the budget of unknown ones"
        ),
        pytest.param(
            UNKNOWN,
            past_failures(INFRASTRUCTURE, 12) + past_failures(UNKNOWN, 8),
            {},
            "BudgetSpent",
            id="infrastructure and unknown failures count together",
        ),
        pytest.param(
            INFRASTRUCTURE,
            past_failures(USER, 9) + past_failures(MEMORY, 9),
            {},
            None,
            id="user and memory errors do not use the infrastructure budget",
        ),
        pytest.param(INFRASTRUCTURE, (), {"max_infrastructure": 0}, "BudgetSpent", id="no infrastructure failure is allowed"),
        pytest.param(INFRASTRUCTURE, past_failures(INFRASTRUCTURE, 20, ago=86_401), {}, None, id="out of the window"),
        pytest.param(INFRASTRUCTURE, past_failures(INFRASTRUCTURE, 20, ago=86_400), {}, "BudgetSpent", id="just inside of the window"),
        pytest.param(USER, past_failures(USER, 1, ago=3_601), {"max_user_errors": 1, "window_s": 3_600}, None, id="a shorter window"),
    ],
)
def test_each_class_of_failure_spends_its_own_budget(
    kind: FailureClass, before: tuple[Failure, ...], limits: dict[str, int], reason: str | None
) -> None:
    after, stop = charge_failure(training(before, **limits), NOW, verdict(kind))
    assert (stop and stop[0]) == reason
    assert after.history.failures[-1] == Failure(NOW, kind, FailureCause.SIGNAL, "now", 40)


def test_every_failure_class_has_a_budget() -> None:
    assert set(BUDGET_BY_CLASS) == set(FailureClass)


@pytest.mark.parametrize(("kind", "limit"), [(USER, 2), (MEMORY, 2), (DISK, 2), (UNKNOWN, 3), (INFRASTRUCTURE, 6)])
def test_the_same_failure_without_a_new_step_ends_the_attempt_at_the_limit_of_its_class(kind: FailureClass, limit: int) -> None:
    _, stop = charge_failure(training(past_failures(kind, limit - 2, "now", 40), **LARGE_BUDGETS), NOW, verdict(kind))
    assert stop is None
    _, stop = charge_failure(training(past_failures(kind, limit - 1, "now", 40), **LARGE_BUDGETS), NOW, verdict(kind))
    assert stop is not None
    assert stop[0] == "BudgetSpent"
    assert stop[1].startswith(f"the same failure occurred {limit} times in a row without a new step")


@pytest.mark.parametrize(
    ("kind", "advice"),
    [
        (MEMORY, "The job requests resources.memory_gb = 2 on each node. Raise it and the node's limit, or use a smaller batch size"),
        (DISK, "Free some space there, or point checkpoint.storage or TMPDIR to a larger disk"),
    ],
)
def test_the_final_message_gives_advice(kind: FailureClass, advice: str) -> None:
    for before in (past_failures(kind, 1, "now", 40), past_failures(kind, 3)):
        _, stop = charge_failure(training(before), NOW, verdict(kind))
        assert stop is not None
        assert advice in stop[1]


def test_a_hang_of_a_script_without_steps_that_comes_again_at_its_place_ends_the_job() -> None:
    hang = replace(verdict(UNKNOWN), cause=FailureCause.HANG)
    assert charge_failure(training(past_failures(UNKNOWN, 1, "now", None), reports_steps=False), NOW, hang)[1] is None
    assert charge_failure(training(past_failures(UNKNOWN, 2, "now", None), reports_steps=False), NOW, hang)[1] is not None


@pytest.mark.parametrize(("same", "seconds"), [(1, 0), (2, 1), (3, 2), (4, 4), (5, 8), (8, 60), (99, 60)])
def test_back_off_grows_up_to_its_limit(same: int, seconds: float) -> None:
    assert backoff_s(same) == seconds


@pytest.mark.parametrize(
    ("reports_steps", "ago", "waits"),
    [(True, 3_600, 1.0), (False, 5, 1.0), (False, 3_600, 0.0)],
)
def test_back_off_needs_a_repeat_that_gained_nothing(reports_steps: bool, ago: float, waits: float) -> None:
    """A script that reports no steps is taken to have gained some when it ran for a while."""
    step = 40 if reports_steps else None
    after, _ = charge_failure(
        training(past_failures(INFRASTRUCTURE, 1, "now", step, ago), reports_steps=reports_steps), NOW, verdict(INFRASTRUCTURE)
    )
    assert after.history.not_before == NOW + waits


@pytest.mark.parametrize(
    ("kind", "facts", "reports_steps", "waits"),
    [
        pytest.param(INFRASTRUCTURE, {"signal": 9}, False, 0.0, id="killed"),
        pytest.param(INFRASTRUCTURE, {"signal": 15}, False, 0.0, id="terminated"),
        pytest.param(INFRASTRUCTURE, {"exit_code": 137}, False, 0.0, id="killed, says its shell"),
        pytest.param(INFRASTRUCTURE, {"exit_code": 35, "drill": "exit"}, False, 0.0, id="a drill"),
        pytest.param(MEMORY, {"signal": 9}, False, 2.0, id="killed for memory"),
        pytest.param(INFRASTRUCTURE, {"signal": 11}, False, 2.0, id="a crash of its own"),
        pytest.param(USER, {"exit_code": 1}, False, 2.0, id="an error of its own"),
        pytest.param(INFRASTRUCTURE, {"signal": 9}, True, 2.0, id="it reports steps, and gained none"),
    ],
)
def test_a_script_without_steps_gets_no_backoff_after_kills_from_outside(
    kind: FailureClass, facts: dict[str, Any], reports_steps: bool, waits: float
) -> None:
    before = past_failures(kind, 2, "now", 40 if reports_steps else None, ago=5)
    after, _ = charge_failure(training(before, reports_steps=reports_steps, **LARGE_BUDGETS), NOW, replace(verdict(kind), **facts))
    assert after.history.not_before == NOW + waits


@pytest.mark.parametrize(
    "before",
    [
        pytest.param(past_failures(INFRASTRUCTURE, 9, "now", 39), id="a step was gained"),
        pytest.param(past_failures(INFRASTRUCTURE, 9, "other", 40), id="another failure"),
        pytest.param(
            past_failures(INFRASTRUCTURE, 4, "now", 40) + past_failures(USER, 1, "other", 40) + past_failures(INFRASTRUCTURE, 4, "now", 40),
            id="not in a row",
        ),
        pytest.param(past_failures(INFRASTRUCTURE, 9, "now", 40, ago=90_000), id="out of the window"),
    ],
)
def test_only_equal_failures_in_a_row_at_one_step_count_as_repeats(before: tuple[Failure, ...]) -> None:
    assert charge_failure(training(before, **LARGE_BUDGETS), NOW, verdict(INFRASTRUCTURE))[1] is None


@pytest.mark.parametrize(
    ("kind", "before", "reason"),
    [(USER, 1, "BudgetSpent"), (MEMORY, 1, "BudgetSpent"), (INFRASTRUCTURE, 30, None), (UNKNOWN, 30, None)],
)
def test_a_script_without_steps_is_only_held_to_its_budget(kind: FailureClass, before: int, reason: str | None) -> None:
    """Here a missing step does not prove a lack of progress. A repeated user error at the same place does."""
    _, stop = charge_failure(training(past_failures(kind, before, "now", None), reports_steps=False, **LARGE_BUDGETS), NOW, verdict(kind))
    assert (stop and stop[0]) == reason


def test_failures_of_earlier_attempts_count() -> None:
    fresh = new_group(spec(prior_failures=past_failures(INFRASTRUCTURE, 20), prior_best_step=40), NOW)
    after, stop = charge_failure(fresh, NOW, verdict(INFRASTRUCTURE))
    assert len(after.history.failures) == 21
    assert stop == ("BudgetSpent", "the budget of 20 restarts without a new step is spent", "LOST")


@pytest.mark.parametrize(("second_end", "stops"), [("a", True), ("b", False)])
def test_long_signatures_take_little_room_and_stay_distinct(second_end: str, stops: bool) -> None:
    start = "x" * 20_000
    charged, _ = charge_failure(training(**LARGE_BUDGETS), NOW, verdict(USER, start + "a"))
    charged, stop_reason = charge_failure(charged, NOW, verdict(USER, start + second_end))
    assert (stop_reason is not None) == stops
    assert len(repr(charged.history.failures)) < 1000


def fail_at_steps(before: Group, failure: FailureVerdict, steps: list[int]) -> str:
    """Fail at each step. Return a letter for each failure: r (ranks restart), L (attempt lost) or F (job failed)."""
    letters = ""
    for step in steps:
        before, stop = charge_failure(before.with_progress(best_step=step, counted_step=step), NOW, failure)
        letters += stop.outcome[0] if stop else "r"
    return letters


@pytest.mark.parametrize(
    ("kind", "facts", "steps", "expected"),
    [
        pytest.param(INFRASTRUCTURE, {}, list(range(1, 60)), "r" * 59, id="kills with progress"),
        pytest.param(MEMORY, {}, [*range(1, 9), 8], "r" * 8 + "F", id="a leak, until it allows no step"),
        pytest.param(DISK, {"cause": FailureCause.DISK_FULL}, [5] * 30 + [6], "r" + "L" * 29 + "r", id="a full disk"),
        pytest.param(INFRASTRUCTURE, {"cause": FailureCause.CANNOT_START}, [5] * 30, "r" * 5 + "L" * 25, id="no storage"),
        pytest.param(INFRASTRUCTURE, {"drill": "kill"}, [5] * 30, "r" * 5 + "L" * 25, id="drills"),
        pytest.param(INFRASTRUCTURE, {"signal": 11}, [5] * 7, "rrrrrLF", id="a segfault in two attempts"),
        pytest.param(INFRASTRUCTURE, {"signal": 9}, [5] * 30, "r" * 5 + "L" * 25, id="kills from outside"),
        pytest.param(USER, {"cause": FailureCause.EXCEPTION}, [1, 2, 3], "rrF", id="a typo after run.step"),
        pytest.param(UNKNOWN, {"cause": FailureCause.HANG}, [5] * 6, "rrLLLL", id="a hang in several attempts"),
        pytest.param(USER, {"cause": FailureCause.EXCEPTION}, [5, 6, 9, 9], "rrrF", id="an error that returns"),
        pytest.param(USER, {"cause": FailureCause.EXIT_CODE}, [5, 5], "rF", id="an exit code"),
        pytest.param(USER, {"cause": FailureCause.EXCEPTION}, [0], "F", id="a typo at the start"),
        pytest.param(USER, {"cause": FailureCause.INCOMPLETE}, [5], "F", id="a known error"),
    ],
)
def test_default_budgets_restart_then_lose_the_attempt_or_fail_the_job(
    kind: FailureClass, facts: dict[str, Any], steps: list[int], expected: str
) -> None:
    assert fail_at_steps(training(max_user_errors="auto"), replace(verdict(kind), **facts), steps) == expected


@pytest.mark.parametrize("facts", [{"os_state": "D"}, {"exit_code": 1, "tail": "Connection refused"}])
def test_a_script_that_has_trained_waits_for_a_disk_or_a_connection(facts: dict[str, Any]) -> None:
    before = replace(training(), ranks=(replace(rank(1), **facts),))
    assert fail_at_steps(before, verdict(UNKNOWN), [5] * 30) == "rr" + "L" * 28


@pytest.mark.parametrize(("signal", "end"), [(11, "LF"), (9, "LL")])
def test_only_its_own_crashes_end_a_script_without_steps(signal: int, end: str) -> None:
    assert fail_at_steps(training(reports_steps=False), replace(verdict(INFRASTRUCTURE), signal=signal), [0] * 22) == "r" * 20 + end


def test_a_leak_ends_a_script_that_starts_over() -> None:
    assert fail_at_steps(training(reports_steps=False), verdict(MEMORY), [90, 80, 85, 88]) == "rrrF"


@pytest.mark.parametrize(("report", "expected"), [(NEVER_RESTORES, "F"), (DECLARED, "r")])
def test_only_a_job_that_resumes_gets_another_try(report: Any, expected: str) -> None:
    before = training(max_user_errors="auto").with_protection(report=report)
    assert fail_at_steps(before, replace(verdict(USER), cause=FailureCause.EXCEPTION), [5]) == expected


@pytest.mark.parametrize(("kind", "gain", "kept"), [(INFRASTRUCTURE, 1, KEPT_FAILURES), (INFRASTRUCTURE, 0, 401), (USER, 1, 401)])
def test_a_large_budget_keeps_only_the_failures_that_it_may_count(kind: FailureClass, gain: int, kept: int) -> None:
    failures = tuple(replace(failure, step=1 + gain * number) for number, failure in enumerate(past_failures(kind, 400)))
    before = training(failures, max_infrastructure=1000, max_user_errors=1000).with_progress(best_step=failures[-1].step)
    assert len(charge_failure(before, NOW, verdict(kind))[0].history.failures) == kept


def test_a_flood_of_failures_is_bounded_and_refills_no_other_budget() -> None:
    after, _ = charge_failure(training(past_failures(USER, 1) + past_failures(INFRASTRUCTURE, 500)), NOW, verdict(INFRASTRUCTURE))
    assert [f.kind for f in after.history.failures] == [USER] + [INFRASTRUCTURE] * (20 + KEPT_FAILURES)


def test_the_steps_after_a_rollback_earn_another_try() -> None:
    error = replace(verdict(USER), cause=FailureCause.EXCEPTION)
    once, _ = charge_failure(training(max_user_errors="auto"), NOW, error)
    assert (
        fail_at_steps(record_rollback_target(abandon_states(once, FailureCause.NON_FINITE, 0, 50), NO_RESTORE, NOW), error, [20, 20])
        == "rF"
    )


@pytest.mark.parametrize(("cause", "expected"), [(FailureCause.EXCEPTION, "rF"), (FailureCause.EXIT_CODE, "FF")])
def test_another_exception_at_the_same_step_earns_a_last_try(cause: FailureCause, expected: str) -> None:
    once, _ = charge_failure(training(max_user_errors="auto"), NOW, replace(verdict(USER, "first"), cause=cause))
    assert fail_at_steps(once, replace(verdict(USER, "second"), cause=cause), [40, 40]) == expected


@pytest.mark.parametrize(("signal", "facts"), [(9, {}), (11, {"os_state": "D"})])
def test_excused_failures_do_not_count_against_the_script(signal: int, facts: dict[str, Any]) -> None:
    before = replace(training(), ranks=(rank(1, **facts),))
    for _ in range(30):
        before, _ = charge_failure(before, NOW, replace(verdict(INFRASTRUCTURE), signal=signal))
    assert fail_at_steps(replace(before, ranks=()), replace(verdict(INFRASTRUCTURE), signal=11), [40] * 7) == "LLLLLLF"
