"""Update rank reports from status pages. PURE."""

from __future__ import annotations

import statistics
from dataclasses import replace

from keepstep.rank.status_page import StatusView
from workers.contract.messages import RankReport, RankState


def from_board(report: RankReport, board: StatusView, await_step: int) -> RankReport:
    """Return the report with the status page's values. ``await_step``: the first step that no earlier generation has finished."""
    new = [at for step, at in board.steps if step >= await_step]
    return replace(
        report,
        state=RankState.RUNNING if board.step and report.state == RankState.LAUNCHED else report.state,
        phase=board.phase,
        phase_at=board.phase_at,
        step=board.step or None,
        step_at=board.step_at,
        step_seconds=statistics.median(board.gaps) if board.gaps else None,
        longest_pause=board.longest_pause or None,
        started_at=board.started_at,
        restored=board.restored if board.restored_at else None,
        restored_at=board.restored_at,
        first_step_at=board.first_step_at,
        new_step_at=report.new_step_at or (min(new) if new else None),
        failed_at=board.failed_at,
        reports_steps=board.reports_steps,
        elastic=board.elastic,
        nonfinite=tuple(board.nonfinite.items()),
        nonfinite_since=board.nonfinite_since or None,
    )


def urgent(report: RankReport) -> tuple[object, ...]:
    """Return the values whose change must reach the coordinator at once."""
    return (
        report.reports_steps,
        report.first_step_at,
        report.new_step_at,
        report.failed_at,
        report.phase,
        report.restored_at,
        report.nonfinite,
    )
