"""Update rank reports from status pages. PURE.

A status page is a small file in shared memory where a rank shows its steps. If a script reports no
steps, KeepStep *counts* its optimizer's updates instead, and shows those on a second page.
"""

import statistics
from dataclasses import dataclass, replace
from typing import Any

from keepstep.protocol.report import ENOUGH_STEPS, RankPhase, StepTimes
from keepstep.protocol.status_page import StatusView
from workers.contract.messages import RankReport, RankState

WINDOW_S = 180.0  # recent times cover once to twice this much, or more if steps are slow
_ZERO = StepTimes(0, 0.0)
# A script may announce these at every step.
_ROUTINE_PHASES = (RankPhase.COMPILE, RankPhase.EVAL, RankPhase.SAVE)


@dataclass(frozen=True)
class StepTimeWindow:
    """A sliding window over a rank's step times, of which the rank only reports running totals.

    ``recent``: the totals now minus those at ``start``. At first, it is the previous generation's.
    ``next_start``: the totals at which the window will begin, once enough steps have followed.
    """

    recent: StepTimes | None = None
    start: StepTimes = _ZERO
    next_start: StepTimes = _ZERO

    def moved_to(self, totals: StepTimes | None) -> StepTimeWindow:
        """Return the window that ends at ``totals``."""
        if totals is None:
            return self
        # Keep the previous generation's times until this one has made enough steps.
        if self.recent is not None and totals.steps < ENOUGH_STEPS <= self.recent.steps:
            return self
        # Once the steps since ``next_start`` fill a window by themselves, drop the older ones.
        next_window = _subtract_times(self.next_start, totals)
        in_steps_s = next_window.seconds - next_window.between_steps
        if in_steps_s >= WINDOW_S and next_window.steps >= ENOUGH_STEPS:
            return StepTimeWindow(next_window, self.next_start, totals)
        return StepTimeWindow(_subtract_times(self.start, totals), self.start, self.next_start)


def _subtract_times(start: StepTimes, end: StepTimes) -> StepTimes:
    fields: dict[str, Any] = {
        name: None if value is None else value - (getattr(start, name) or 0)
        for name, value in vars(end).items()
    }
    return StepTimes(**fields)


def apply_status_page(report: RankReport, status_page: StatusView, await_step: int) -> RankReport:
    """Return the report with the status page's values.

    ``await_step``: the first step that the job had not finished before its last restart. The
    report's ``new_step_at`` is when the rank first reached it. Where the page has 0 for "none yet",
    the report gets None.
    """
    new_step_times = [at for step, at in status_page.steps if step >= await_step]
    state = report.state
    # A rank counts as running from its first step on. A serving rank has none, only its phase.
    if state == RankState.LAUNCHED and (status_page.step or status_page.phase is RankPhase.SERVE):
        state = RankState.RUNNING
    return replace(
        report,
        state=state,
        phase=status_page.phase,
        phase_at=status_page.phase_at,
        step=status_page.step or None,
        step_at=status_page.step_at,
        times=status_page.times,
        step_seconds=statistics.median(status_page.gaps) if status_page.gaps else None,
        longest_pause=status_page.longest_pause or None,
        started_at=status_page.started_at,
        restored=status_page.restored if status_page.restored_at else None,
        restored_at=status_page.restored_at,
        loaded_at=status_page.loaded_at,
        first_step_at=status_page.first_step_at,
        new_step_at=report.new_step_at or min(new_step_times, default=None),
        failed_at=status_page.failed_at,
        reports_steps=status_page.reports_steps,
        has_left_trainer=status_page.has_left_trainer,
        is_unasked=status_page.is_unasked,
        elastic=status_page.elastic,
        nonfinite=tuple(status_page.nonfinite.items()),
        nonfinite_since=status_page.nonfinite_since or None,
        finite_step=status_page.finite_step or None,
        nan_step=status_page.nan_step or None,
        save_costs=status_page.save_costs,
    )


def apply_counted_steps(report: RankReport, counted: StatusView) -> RankReport:
    """Return the report of a script that reports no steps, with those that KeepStep counted."""
    return replace(
        report,
        state=RankState.RUNNING if report.state == RankState.LAUNCHED else report.state,
        phase=RankPhase.STEP,
        phase_at=counted.first_step_at,
        counted=True,
        loaded_step=counted.restored if counted.restored_at else None,
        step=counted.step,
        step_at=counted.step_at,
        times=counted.times,
        step_seconds=statistics.median(counted.gaps) if counted.gaps else None,
        first_step_at=counted.first_step_at,
        new_step_at=counted.first_step_at,
    )


def find_update_count(status_page: StatusView, counted: StatusView | None) -> int | None:
    """Return the count of optimizer updates on the page ``counted``.

    Return None if there are none, or if the script has reported a step or a restore since.
    """
    if counted is None or counted.step_at is None:
        return None
    if counted.step_at < max(status_page.step_at or 0.0, status_page.restored_at or 0.0):
        return None
    return counted.step


def urgent_fields(report: RankReport) -> tuple[object, ...]:
    """Return the values whose change must reach the coordinator at once."""
    return (
        report.reports_steps,
        report.first_step_at,
        report.new_step_at,
        report.failed_at,
        # A script may enter these phases at every step, so they do not count as a change.
        RankPhase.STEP if report.phase in _ROUTINE_PHASES else report.phase,
        report.restored_at,
        report.nonfinite,
        report.nan_since,
        report.protection,
        report.has_updates,
    )
