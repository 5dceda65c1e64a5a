"""PURE: decides what follows when a training goes wrong."""

from __future__ import annotations

from keepstep.reasons import Reason
from workers.contract.messages import RankReport
from workers.policy.group import Decision, Group
from workers.policy.rollback import has_tried, roll_back, stop_ruined
from workers.policy.verdict import judge_metrics


def handle_nan(group: Group, ranks: tuple[RankReport, ...], now: float) -> Decision | None:
    verdict = judge_metrics(ranks) if group.spec.restart.stop_on_nan else None
    if verdict is None:
        return None
    step = min(rank.nonfinite_since for rank in ranks if rank.nonfinite_since)
    if has_tried(group, verdict.cause, step):
        return stop_ruined(group, now, verdict, step - 1, Reason.NON_FINITE, "a rollback has not helped")
    return roll_back(group, now, verdict, step - 2, step)
