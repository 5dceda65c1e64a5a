"""PURE: makes the restart after an error of the script a fair test.

It waits out a short outage, and runs the failed code again. That code may follow ``run.step``, as
an evaluation does. Only a start from before that step is sure to reach it. A crash or hang may come
from the node. So it gets one cheap test. If it returns there, the job goes on with a warning.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from itertools import takewhile

from keepstep.protocol.verification import SketchHeader
from keepstep.reasons import EventReason
from workers.contract.messages import Failure, FailureClass, RankReport
from workers.policy.integrity.verification import is_worth_repeating
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group

PAUSE_SHARE = 0.02  # of the time that the job has trained since its last error
LONGEST_PAUSE_S = 180.0
MAX_CRASH_RERUN_STEPS = 2
# Reruns that crash before they reach the step. The repetition itself may be the cause.
MAX_FAILED_RERUNS = 2
ERRORS = (FailureCause.EXCEPTION, FailureCause.EXIT_CODE)
CRASHES = (*ERRORS, FailureCause.SIGNAL, FailureCause.HANG)  # a node or the script may cause these
CRASH_CLASSES = (FailureClass.INFRASTRUCTURE, FailureClass.UNKNOWN)
SKIPPED = (
    "The script failed after step {step}, and its restart may have skipped the code that "
    "failed, such as an evaluation or a save. "
    "See `keepstep incidents {job}`, and check the results"
)


def choose_pause(group: Group, blamed: RankReport, now: float) -> int:
    """Return the seconds before the next try. ``group`` lacks the new failure."""
    step = group.progress.reached_step or 0
    own_steps = step - (group.spec.origin.step if group.spec.origin else 0)
    # Steps also cover earlier attempts.
    trained_s = max(now - (group.started_at or now), own_steps * (blamed.step_seconds or 0.0))
    since_errors = [
        now - failure.at
        for failure in group.history.failures
        if failure.kind == FailureClass.USER and (not step or failure.step != step)
    ]
    return int(min(LONGEST_PAUSE_S, PAUSE_SHARE * min([trained_s, *since_errors])))


def is_crash(failure: Failure) -> bool:
    return failure.kind in CRASH_CLASSES and failure.cause in CRASHES and not failure.is_excused


def request_rerun(group: Group, crash: Failure, blamed: RankReport | None) -> Failure:
    """Add the step whose code may have caused a crash or hang. ``group`` lacks the new failure."""
    rank = blamed or min(group.ranks, key=lambda each: each.step or 0, default=None)
    # Other ranks may be a step ahead.
    if rank is None or rank.restored is None or not rank.step or rank.step < (crash.step or 0) - 1:
        return crash
    earlier = [f for f in group.history.failures if f.signature == crash.signature]
    is_second = _count_crashes(group, rank.step) > 0 or any(f.may_skip for f in earlier[-1:])
    return replace(crash, rerun_step=rank.step, may_skip=not is_second)


def _count_crashes(group: Group, step: int) -> int:
    at_step = [failure for failure in group.history.failures if failure.rerun_step == step]
    return len([failure for failure in at_step if failure.kind in CRASH_CLASSES])


def is_crash_untested(group: Group, step: int) -> bool:
    """Return whether the next start should run ``step`` again, to see if a crash returns."""
    later = takewhile(lambda f: f.rerun_step != step, reversed(group.history.failures))
    failed_reruns = [failure for failure in later if is_crash(failure)]
    keeps_failing = len(failed_reruns) >= MAX_FAILED_RERUNS
    return (
        _count_crashes(group, step) == 1
        and not keeps_failing
        and not _has_abandoned_repeat(group, step)
    )


def _has_abandoned_repeat(group: Group, step: int) -> bool:
    """Return whether the repeat of ``step`` has ended without an incident.

    ``abandon_repeat`` costs no budget, so it must not loop.
    """
    was_repeating = group.restore is not None and group.restore.newest_step == step
    has_new_incident = (
        group.recovery is not None and group.recovery.incident.generation == group.generation.number
    )
    return was_repeating and not has_new_incident


def choose_rerun_base(
    group: Group, newest_step: int, headers: Collection[SketchHeader]
) -> int | None:
    """Return the older step from which to rerun failed code that ``newest_step`` could skip.

    ``headers``: the sketches of the older states that can be restored. Only an error that the job
    has had before is worth a long way.
    """
    errors = {
        failure.signature
        for failure in group.history.failures
        if failure.rerun_step == newest_step and failure.kind not in CRASH_CLASSES
    }
    if not errors and is_crash_untested(group, newest_step):
        earliest = newest_step - MAX_CRASH_RERUN_STEPS
        bases = [header.base_step for header in headers if header.base_step >= earliest]
        return max(bases, default=None)
    if not errors or _has_abandoned_repeat(group, newest_step):
        return None
    has_returned = any(
        failure.signature in errors and failure.rerun_step != newest_step
        for failure in group.history.failures
    )
    if not has_returned:
        headers = [header for header in headers if is_worth_repeating(header, newest_step)]
    return max((header.base_step for header in headers), default=None)


def settle_errors(group: Group, now: float, has_finished: bool = False) -> Group:
    """Close the errors that all ranks have come past.

    Warn about those whose code may not have run again.
    """
    for step in sorted({f.rerun_step for f in group.history.failures if f.rerun_step is not None}):
        past = [rank for rank in group.ranks if (rank.step or 0) > step]
        if not has_finished and len(past) < group.spec.world_size:
            continue
        if all(_has_repeated(group, rank, step) for rank in group.ranks):
            group = revoke_skip(group, step)  # unused, so the next such crash gets it
        elif not all(f.may_skip for f in group.history.failures if f.rerun_step == step):
            incidents = group.history.incidents
            generation = incidents[-1].generation if incidents else group.generation.number - 1
            text = SKIPPED.format(step=step, job=group.spec.job_id)
            group = group.with_event(now, EventReason.WORK_SKIPPED, text, generation=generation)
        group = group.with_history(
            failures=tuple(
                replace(f, rerun_step=None) if f.rerun_step == step else f
                for f in group.history.failures
            )
        )
    return group


def revoke_skip(group: Group, step: int) -> Group:
    return group.with_history(
        failures=tuple(
            replace(failure, may_skip=False) if failure.rerun_step == step else failure
            for failure in group.history.failures
        )
    )


def _has_repeated(group: Group, rank: RankReport, step: int) -> bool:
    start = group.restore.step if group.restore and rank.restored is not None else rank.loaded_step
    return start is not None and start < step <= (rank.step or 0)
