"""PURE: makes the restart after an error of the script a fair test.

It waits out a short outage, and runs the failed code again. That code may follow ``run.step``, as
an evaluation does. Only a start from before that step is sure to reach it. A crash or hang may come
from the node. So it gets one cheap test. If it returns there, the job goes on with a warning.

A failure's ``rerun_step`` is the step after which its code ran, until all ranks are past it. With
``may_skip``, a restart may skip that code without a warning, as after a first crash.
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
    """Return the seconds to wait before the next try, in case a short outage caused the error.

    That is a small share of the time that the job has trained since its start or its last error.
    ``group`` does not have the new failure yet.
    """
    step = group.progress.reached_step or 0
    own_steps = step - (group.spec.origin.step if group.spec.origin else 0)
    # ``started_at`` covers only this attempt, but the steps also cover earlier ones.
    trained_s = max(now - (group.started_at or now), own_steps * (blamed.step_seconds or 0.0))
    # Errors at this same step may belong to the same outage, so they do not count.
    error_ages_s = [
        now - failure.at
        for failure in group.history.failures
        if failure.kind == FailureClass.USER and (not step or failure.step != step)
    ]
    return int(min(LONGEST_PAUSE_S, PAUSE_SHARE * min([trained_s, *error_ages_s])))


def is_crash(failure: Failure) -> bool:
    """Return whether the failure is a crash or hang that a node or the script may have caused."""
    return failure.kind in CRASH_CLASSES and failure.cause in CRASHES and not failure.is_excused


def request_rerun(group: Group, crash: Failure, blamed: RankReport | None) -> Failure:
    """Return the crash or hang with ``rerun_step`` set, so that a restart runs its code again.

    The step is that of the ``blamed`` rank, or else of the slowest one. The failure is returned
    unchanged if that rank cannot repeat the step, because it has no snapshots or no step. ``group``
    does not have this failure yet.
    """
    rank = blamed or min(group.ranks, key=lambda each: each.step or 0, default=None)
    if rank is None or rank.restored is None or not rank.step:
        return crash
    # The rank must have been at the job's best step, or one behind, as other ranks may be ahead.
    if rank.step < (crash.step or 0) - 1:
        return crash
    # Only a first crash may be skipped without a warning. This is a second one if another crash at
    # this step still awaits its rerun, or if a restart has skipped the last equal crash.
    equal_failures = [each for each in group.history.failures if each.signature == crash.signature]
    was_last_one_skipped = bool(equal_failures) and equal_failures[-1].may_skip
    is_second = _count_crashes(group, rank.step) > 0 or was_last_one_skipped
    return replace(crash, rerun_step=rank.step, may_skip=not is_second)


def _count_crashes(group: Group, step: int) -> int:
    """Return how many crashes or hangs wait for the code after ``step`` to run again."""
    at_step = [failure for failure in group.history.failures if failure.rerun_step == step]
    return len([failure for failure in at_step if failure.kind in CRASH_CLASSES])


def is_crash_untested(group: Group, step: int) -> bool:
    """Return whether the next start should run ``step`` again, to see if a crash returns.

    Only the first crash at that step needs the test, because a second crash there is its result. We
    give up the test after MAX_FAILED_RERUNS crashes elsewhere since the first one, or once a repeat
    of the step was abandoned.
    """
    failures_since_crash = takewhile(
        lambda each: each.rerun_step != step, reversed(group.history.failures)
    )
    failed_reruns = [failure for failure in failures_since_crash if is_crash(failure)]
    keeps_failing = len(failed_reruns) >= MAX_FAILED_RERUNS
    return (
        _count_crashes(group, step) == 1
        and not keeps_failing
        and not _has_abandoned_repeat(group, step)
    )


def _has_abandoned_repeat(group: Group, step: int) -> bool:
    """Return whether this generation went back to repeat ``step``, and ended without an incident.

    Then ``abandon_repeat`` has given up the repeat. That costs no restart budget, so trying the
    same repeat again could loop forever.
    """
    was_repeating = group.restore is not None and group.restore.newest_step == step
    has_new_incident = (
        group.recovery is not None and group.recovery.incident.generation == group.generation.number
    )
    return was_repeating and not has_new_incident


def choose_rerun_base(
    group: Group, newest_step: int, headers: Collection[SketchHeader]
) -> int | None:
    """Return an older step to restore, so that code that failed after ``newest_step`` runs again.

    Returns None if no code needs that, or no such step is near enough. ``headers`` describe the
    older states that can be restored, each by its ``base_step``.

    After a crash or hang, it goes back at most MAX_CRASH_RERUN_STEPS. After an error of the script,
    it goes back further if that is cheap, or if the job has had the same error before.
    """
    error_signatures = {
        failure.signature
        for failure in group.history.failures
        if failure.rerun_step == newest_step and failure.kind not in CRASH_CLASSES
    }
    if not error_signatures and is_crash_untested(group, newest_step):
        earliest_step = newest_step - MAX_CRASH_RERUN_STEPS  # a crash gets only a cheap test
        bases = [header.base_step for header in headers if header.base_step >= earliest_step]
        return max(bases, default=None)
    if not error_signatures or _has_abandoned_repeat(group, newest_step):
        return None
    # Only an error that the job has had before is worth a long way back.
    has_occurred_before = any(
        failure.signature in error_signatures and failure.rerun_step != newest_step
        for failure in group.history.failures
    )
    if not has_occurred_before:
        headers = [header for header in headers if is_worth_repeating(header, newest_step)]
    return max((header.base_step for header in headers), default=None)


def settle_errors(group: Group, now: float, has_finished: bool = False) -> Group:
    """Clear the ``rerun_step`` of failures that all ranks have come past.

    Warn about those whose code may not have run again. ``has_finished``: the script has ended, so
    settle all of them.
    """
    rerun_steps = {
        each.rerun_step for each in group.history.failures if each.rerun_step is not None
    }
    for step in sorted(rerun_steps):
        ranks_past = [rank for rank in group.ranks if (rank.step or 0) > step]
        if not has_finished and len(ranks_past) < group.spec.world_size:
            continue
        # If all ranks have run the step again, its code was not skipped. Otherwise warn, unless
        # each of its failures allows a silent skip.
        if all(_has_repeated(group, rank, step) for rank in group.ranks):
            # A ``may_skip`` that stays set means that code was skipped. Clear it, so that the next
            # such crash counts as a first one again.
            group = revoke_skip(group, step)
        elif not all(each.may_skip for each in group.history.failures if each.rerun_step == step):
            # File the warning under the generation that failed, not under the current one.
            incidents = group.history.incidents
            generation = incidents[-1].generation if incidents else group.generation.number - 1
            text = SKIPPED.format(step=step, job=group.spec.job_id)
            group = group.with_event(now, EventReason.WORK_SKIPPED, text, generation=generation)
        group = group.with_history(
            failures=tuple(
                replace(failure, rerun_step=None) if failure.rerun_step == step else failure
                for failure in group.history.failures
            )
        )
    return group


def revoke_skip(group: Group, step: int) -> Group:
    """Clear ``may_skip`` on the failures whose code follows ``step``."""
    return group.with_history(
        failures=tuple(
            replace(failure, may_skip=False) if failure.rerun_step == step else failure
            for failure in group.history.failures
        )
    )


def _has_repeated(group: Group, rank: RankReport, step: int) -> bool:
    """Return whether the rank has started from before ``step``, and has run that step again."""
    if group.restore and rank.restored is not None:
        start_step: int | None = group.restore.step
    else:  # the script has loaded its own checkpoint, if any
        start_step = rank.loaded_step
    return start_step is not None and start_step < step <= (rank.step or 0)
