"""Keeps only the advice on which the owner of a job can act. PURE.

A failed job gets none: its owner must fix the failure first.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.report import ENOUGH_STEPS
from orchestrator.costs.rules.totals import LedgerTotals, WasteFinding
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.bottleneck import BottleneckVerdict
from workers.contract.timesheet import Bucket


def advise_on_speed(
    verdict: BottleneckVerdict, job: Job, totals: LedgerTotals
) -> BottleneckVerdict:
    """Return the verdict, without advice if the job has failed or has not got past its start."""
    has_worked = Bucket.PRODUCTIVE in totals.seconds or Bucket.UNMEASURED in totals.seconds
    if has_worked and job.state is not JobState.FAILED:
        return verdict
    return replace(verdict, next_step="")


def advise_on_waste(waste: WasteFinding, job: Job, totals: LedgerTotals) -> WasteFinding:
    """Return the waste with the job's id filled into its advice.

    Drop the advice if the job has failed, or has made too few steps to judge.
    """
    # A script that reports no steps never has enough, so its advice to report them stays.
    is_young = (
        not job.state.final and totals.steps < ENOUGH_STEPS and waste.kind != Bucket.UNMEASURED
    )
    if is_young or job.state is JobState.FAILED:
        return replace(waste, next_step="")
    return replace(waste, next_step=waste.next_step.replace("JOB", job.id))
