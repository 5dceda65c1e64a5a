"""PURE: restart budgets. Each class of failure has its own. A failure that repeats without a new step ends the job early.

Every failure that has a budget is recorded exactly once, whatever follows from it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

from keepstep.reasons import Reason
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import Failure, FailureClass
from workers.policy.causes import Cause
from workers.policy.group import Group
from workers.policy.verdict import Verdict

OUT_OF_MEMORY_BUDGET = 3
DISK_FULL_BUDGET = 3
BACK_OFF_S = 1.0  # delay after the first repeated failure; doubles with each further one
BACK_OFF_LONGEST_S = 60.0
QUICK_S = 30.0  # without reported steps, an equal failure within this time counts as no progress
LONGEST_SIGNATURE = 64  # characters; a job's row may hold thousands, and ranks choose their text

# Other user errors end a job as ``UserError``.
USER_REASONS = {Cause.INCOMPLETE: Reason.INCOMPLETE}
# A restart would only repeat these, so they end the job whatever its budgets are.
FINAL_REASONS = {Cause.LOW_PROTECTION: Reason.PROTECTION_TOO_LOW, Cause.INTERNAL_ERROR: Reason.INTERNAL_ERROR}


class Limits(Protocol):
    """Limits from the spec of a job or a group."""

    @property
    def max_user_errors(self) -> int: ...
    @property
    def max_infrastructure(self) -> int: ...


@dataclass(frozen=True)
class Budget:
    """The budget of a failure class. ``same``: this many equal failures in a row without a new step end the job."""

    paid_by: FailureClass  # this class's budget pays
    budget: Callable[[Limits], int]  # restarts within the window
    same: int
    without_steps: bool = False  # ``same`` also applies to scripts that report no steps
    remedy: Callable[[GroupSpec], str] = lambda spec: ""  # what the user can do about it


def _memory_advice(spec: GroupSpec) -> str:
    requested = f"The job requests resources.memory_gb = {spec.resources.memory_gb:g} on each node"
    return f". {requested}. Raise it and the node's limit, or use a smaller batch size, fewer data loader workers or less prefetching"


def _disk_advice(spec: GroupSpec) -> str:
    return ". Free some space there, or point checkpoint.storage or TMPDIR to a larger disk"


TABLE: dict[FailureClass, Budget] = {
    FailureClass.USER: Budget(FailureClass.USER, lambda s: s.max_user_errors, same=2, without_steps=True),
    FailureClass.OUT_OF_MEMORY: Budget(FailureClass.OUT_OF_MEMORY, lambda s: OUT_OF_MEMORY_BUDGET, 2, True, _memory_advice),
    FailureClass.DISK_FULL: Budget(FailureClass.DISK_FULL, lambda s: DISK_FULL_BUDGET, 2, True, _disk_advice),
    FailureClass.INFRASTRUCTURE: Budget(FailureClass.INFRASTRUCTURE, lambda s: s.max_infrastructure, same=6),
    FailureClass.UNKNOWN: Budget(FailureClass.INFRASTRUCTURE, lambda s: s.max_infrastructure, same=3),
    FailureClass.INTERNAL: Budget(FailureClass.INFRASTRUCTURE, lambda s: 0, same=1),  # only a forged report has such a failure
}


def charge(group: Group, now: float, verdict: Verdict) -> tuple[Group, tuple[Reason, str] | None]:
    """Record the failure and delay the next start if failures repeat. Return also (reason, explanation) if the job must not restart."""
    if verdict.cause in FINAL_REASONS:
        return group, (FINAL_REASONS[verdict.cause], "")
    price, spec = TABLE[verdict.kind], group.spec
    step = group.best_step if group.reports_steps else group.counted_step or None
    signature = _shorten_signature(verdict.signature)
    failure = Failure(now, verdict.kind, verdict.cause.value, signature, step, is_drill=verdict.drill is not None)
    failures = (*(f for f in group.failures if now - f.at <= spec.restart.window_s), failure)
    same = _count_same(failures)
    group = replace(group, failures=failures, not_before=now + back_off(same if group.reports_steps else _count_quick(failures, verdict)))
    spent, budget = sum(TABLE[f.kind].paid_by == price.paid_by for f in failures), price.budget(spec.restart)
    if spent > budget and verdict.kind == FailureClass.USER:
        explanation = f"the script has failed {spent} times" if budget else ""
        return group, (USER_REASONS.get(verdict.cause, Reason.USER_ERROR), explanation)
    if spent > budget:
        hours = spec.restart.window_s / 3600
        return group, (Reason.BUDGET_SPENT, f"{spent} failures within {hours:g} h exceed the budget of {budget}{price.remedy(spec)}")
    knows_progress = group.expects_steps or price.without_steps or (verdict.cause == Cause.HANG and group.counted_step != 0)
    if same >= price.same and knows_progress:
        return group, (Reason.NO_PROGRESS, f"the same failure occurred {same} times in a row without a new step{price.remedy(spec)}")
    return group, None


def back_off(same: int) -> float:
    """Return the delay of the next start in seconds, after ``same`` equal failures in a row without a new step."""
    return 0.0 if same < 2 else min(BACK_OFF_S * 2.0 ** (same - 2), BACK_OFF_LONGEST_S)


def _shorten_signature(signature: str) -> str:
    if len(signature) <= LONGEST_SIGNATURE:
        return signature
    return hashlib.sha256(signature.encode(errors="backslashreplace")).hexdigest()


def _count_quick(failures: tuple[Failure, ...], newest: Verdict) -> int:
    """Count the newest equal failures in quick succession, the sign of a script that cannot run."""
    quick = 1
    if newest.from_outside:
        return quick
    for earlier, later in zip(failures[-2::-1], failures[:0:-1], strict=False):
        if earlier.signature != later.signature or later.at - earlier.at > QUICK_S:
            break
        quick += 1
    return quick


def _count_same(failures: tuple[Failure, ...]) -> int:
    """Count the newest failures with the same signature and step."""
    newest, same = failures[-1], 0
    for f in reversed(failures):
        if f.signature != newest.signature or f.step != newest.step:
            break
        same += 1
    return same
