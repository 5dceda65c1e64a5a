"""Adds the time that a job has used to the decision about it, so that both are saved together.

PURE.

Invariants
- The coordinator's timesheet counts, unless it claims far less than servers have watched, or more
  than can have passed. Without one, only time in which this server watched the group counts. So
  neither a jump of the clock nor a server that was down can invent hours.
- The meter stops when the attempt's outcome is known. Only the timesheet that the attempt left in
  storage can still correct it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.reasons import EventReason
from orchestrator.core.actions import JobUpdate
from orchestrator.core.insights.gpu_use import IDLE_AFTER_S, warn_of_idle_gpus
from orchestrator.core.ledger.idle_gpus import LabelPairs
from orchestrator.core.lifecycle.inactive_jobs import waiting_since
from orchestrator.core.lifecycle.lost_attempts import ON_PURPOSE
from orchestrator.core.lifecycle.report_validation import CLOCK_SKEW_S
from orchestrator.core.lifecycle.unsaved_work import with_lost_work
from orchestrator.core.model.entities import (
    Attempt,
    GroupPresence,
    GroupView,
    IdleGpus,
    Job,
    JobEvent,
    Node,
)
from orchestrator.core.model.periods import (
    HOUR,
    TINY_S,
    AttemptMeter,
    HardwareShare,
    LedgerPeriod,
    WaitTimes,
    add_buckets,
    fill_periods,
    split_work,
    stretch_periods,
    subtract_buckets,
)
from orchestrator.core.model.states import AttemptState, JobState
from workers.contract.messages import NodeReport, Outcome
from workers.contract.timesheet import TIMED_BUCKETS, Bucket, Timesheet

EVERY_S = 30.0  # between two bookings of a job that has no other news
# While a job just trains, its periods may lag this far behind its meter, which saves a statement
# per pass.
POST_S = 5.0
UNWATCHED_START_S = 15.0  # the most that counts for starting a coordinator while no server watches
GUESS_S = 6 * HOUR  # older guesses of a coordinator become final, so that few periods stay open
DRIFT_S = 300.0  # how far an honest timesheet from storage may disagree with the server
# By which an honest timesheet may lag behind the watched time: slow reports, slow clocks.
SHORTFALL_S = 60.0
SHORTFALL_SHARE = 0.001
LARGEST = 2**53  # number in such a timesheet
HOLDING = (AttemptState.PLANNED, AttemptState.ACTIVE, AttemptState.ENDING)


def book_time(
    step: JobUpdate,
    job: Job,
    before: Attempt | None,
    view: GroupView | None,
    nodes: Mapping[str, Node],
    now: float,
    at_once: bool,
    idle: IdleGpus,
) -> JobUpdate:
    """Return ``step`` with its bookings.

    ``job``, ``before``: job and attempt before the decision. ``nodes``: by id.

    ``at_once``: postpone nothing. ``idle``: the GPUs that the job leaves idle now.
    """
    if step.job.state is not job.state:
        step = replace(step, job=replace(step.job, waits=waits_until(job, before, now)))
        step = with_lost_work(step) if step.job.state is JobState.FAILED else step
    attempt = step.attempt
    if attempt is None:
        return step
    if before is None or before.number != attempt.number:
        first = LedgerPeriod(
            0, attempt.created_at, _shares(attempt, AttemptMeter(now, ()), nodes, ())
        )
        return replace(step, attempt=replace(attempt, meter=AttemptMeter(now, (first,))))
    meter = before.meter
    if (
        meter is None
        or view is None
        or before.state not in HOLDING
        or not (at_once or step.changed or abs(now - meter.read_at) >= EVERY_S)
    ):
        return step
    gone, extra = _node_roles(attempt, view, meter)
    idle_gpus = {node_id: len(numbers) for node_id, numbers in idle.items()}
    same_nodes = (attempt.nodes, gone, extra, idle_gpus) == (
        before.nodes,
        meter.gone,
        meter.extra,
        meter.idle_gpus,
    )
    shares = meter.open[-1].shares
    meter = replace(_read(meter, before, view, now), gone=gone, extra=extra, idle_gpus=idle_gpus)
    if idle and not meter.had_idle_gpus:
        meter = replace(meter, had_idle_gpus=True)
        step = replace(step, events=(*step.events, warn_of_idle_gpus(before, idle, now)))
    if meter.was_overruled and before.meter and not before.meter.was_overruled:
        text = (
            f"the times that attempt {attempt.number} reports contradict the server's clock, "
            "so it pays for the time that the server saw"
        )
        step = replace(
            step,
            events=(
                *step.events,
                JobEvent(
                    job.id, now, str(EventReason.RECORD_INCOMPLETE), text, attempt=attempt.number
                ),
            ),
        )
    routine = not step.events and attempt.state is before.state and same_nodes
    if (
        routine
        and not at_once
        and abs(attempt.created_at + meter.held_s - meter.open[-1].end) < POST_S
    ):
        return replace(step, attempt=replace(attempt, meter=meter), changed=True)
    if not same_nodes:
        shares = _shares(attempt, meter, nodes, shares)
    attempt, periods = _post(attempt, meter, shares)
    run_ended = view.report.run_ended if view.report is not None else None
    return replace(step, attempt=attempt, periods=periods, run_ended=run_ended, changed=True)


def book_late_timesheet(
    attempt: Attempt, sheet: Timesheet, ended_by: float
) -> tuple[Attempt, tuple[LedgerPeriod, ...]]:
    """Correct an attempt that seemed lost, but had ended and left ``sheet`` in storage.

    Return it and its changed periods. The job can forge that file. So a sheet is ignored if it
    takes back settled or watched time, or runs past ``ended_by``.
    """
    numbers = (*sheet.settled.values(), sheet.pending_s, sheet.age_s, sheet.steps, sheet.opened_at)
    meter = attempt.meter
    if (
        meter is None
        or not _is_billable(sheet)
        or not all(-TINY_S <= number <= LARGEST for number in numbers)
    ):
        return attempt, ()
    corrected = _adopt(meter, sheet, attempt.created_at)
    settled_s = meter.held_s - meter.unreported_s - (meter.sheet or Timesheet()).pending_s
    if (
        _falls_short(corrected)
        or not settled_s - DRIFT_S <= corrected.held_s <= ended_by - attempt.created_at + DRIFT_S
    ):
        return attempt, ()
    return _post(attempt, corrected, meter.open[-1].shares)


def waits_until(job: Job, attempt: Attempt | None, now: float) -> WaitTimes:
    """Return the job's waits, including the current one. ``attempt``: its newest."""
    if job.state is JobState.PENDING and not job.chain.awaits:
        return replace(
            job.waits, queued_s=job.waits.queued_s + max(0.0, now - waiting_since(job, attempt))
        )
    if job.state is JobState.SUSPENDED and job.suspended_at is not None:
        return replace(
            job.waits, suspended_s=job.waits.suspended_s + max(0.0, now - job.suspended_at)
        )
    return job.waits


def unposted_s(attempt: Attempt, now: float) -> float:
    """Return the time that the ledger does not show yet.

    After an outage, only the group's next report can tell.
    """
    meter = attempt.meter
    if meter is None or attempt.state not in HOLDING:
        return 0.0
    return max(0.0, attempt.created_at + meter.held_s - meter.open[-1].end) + min(
        max(0.0, now - meter.read_at), EVERY_S + POST_S
    )


def _node_roles(
    attempt: Attempt, view: GroupView, meter: AttemptMeter
) -> tuple[tuple[int, ...], dict[int, Bucket]]:
    """Return the meter's new ``gone`` and ``extra``.

    The attempt holds nodes that are gone until they are replaced and cleaned up.
    """
    report = view.report
    if report is None or report.nodes is None or report.version < attempt.report_version:
        return meter.gone, meter.extra
    return tuple(sorted(report.nodes.gone)), classify_extra_nodes(
        {place.index for place in attempt.nodes}, report.nodes
    )


def classify_extra_nodes(indexes: set[int], report: NodeReport) -> dict[int, Bucket]:
    """Return the bucket of each node that an attempt pays for, but that does not train.

    ``indexes``: of all its nodes.
    """
    billed = indexes - report.gone
    just_granted = sorted(index for index in billed if index >= report.next_index)
    spares = billed & report.idle.union(just_granted[report.missing :])
    buckets = dict.fromkeys(spares, Bucket.SPARE)
    if report.lineup is None:
        return buckets
    changing = billed - spares - report.lineup  # they warm up, or hand over their state
    sick = set(report.sick)
    faulty = report.lineup & (sick | report.gone)
    replacements = sorted(changing - report.draining)[: len(faulty)]
    for index in changing:
        buckets[index] = (
            Bucket.RECOVERY if index in sick or index in replacements else Bucket.MOVING
        )
    return buckets


def _shares(
    attempt: Attempt,
    meter: AttemptMeter,
    nodes: Mapping[str, Node],
    earlier: tuple[HardwareShare, ...],
) -> tuple[HardwareShare, ...]:
    """Sum up the nodes that are not gone by labels and bucket.

    One that Ray does not list now counts as the most common kind.
    """
    usual = max(earlier, key=lambda share: share.cpus).labels if earlier else ()
    kinds: dict[tuple[LabelPairs, Bucket | None], list[str]] = {}
    for place in attempt.nodes:
        if place.index not in meter.gone:
            labels = (
                tuple(sorted(nodes[place.node_id].labels.items()))
                if place.node_id in nodes
                else usual
            )
            kinds.setdefault((labels, meter.extra.get(place.index)), []).append(place.node_id)
    shares = []
    for kind, ids in kinds.items():
        idle_gpus = sum(meter.idle_gpus.get(node_id, 0) for node_id in ids)
        shares.append(
            HardwareShare(
                len(ids) * attempt.gpus_per_node, len(ids) * attempt.cpus_per_node, *kind, idle_gpus
            )
        )
    return tuple(sorted(shares, key=lambda share: (share.labels, share.booked_as or "")))


def _read(meter: AttemptMeter, attempt: Attempt, view: GroupView, now: float) -> AttemptMeter:
    """Advance the meter to ``now``."""
    gone_s = (
        view.absence.for_s
        if view.absence is not None and attempt.state is not AttemptState.PLANNED
        else 0.0
    )
    # Else it began again.
    watched_s = (
        view.watched_s - meter.watched_s if view.watched_s >= meter.watched_s else view.watched_s
    )
    new_s = max(0.0, min(now - meter.read_at, watched_s) - gone_s)
    exists = view.presence in (GroupPresence.PRESENT, GroupPresence.SILENT)
    observed_s = meter.observed_s + new_s if exists else meter.observed_s
    meter = replace(
        meter,
        read_at=now,
        unreported_s=meter.unreported_s + new_s,
        watched_s=view.watched_s,
        observed_s=observed_s,
    )
    report = view.report
    if (
        report is None
        or report.timesheet is None
        or (report.version < attempt.report_version and report.outcome is None)
    ):
        return meter
    adopted = _adopt(meter, report.timesheet, attempt.created_at)
    if (
        not _is_billable(report.timesheet)
        or adopted.held_s > max(now - attempt.created_at, observed_s) + CLOCK_SKEW_S
    ):
        return replace(meter, was_overruled=True)
    if _falls_short(adopted):
        return replace(adopted, unreported_s=observed_s - adopted.held_s, was_overruled=True)
    return adopted


def _is_billable(sheet: Timesheet) -> bool:
    """The ledger keeps no seconds for the other buckets, so time in them would be free."""
    return all(bucket in TIMED_BUCKETS for bucket in (*sheet.settled, sheet.pending))


def _falls_short(meter: AttemptMeter) -> bool:
    return meter.held_s < meter.observed_s * (1 - SHORTFALL_SHARE) - SHORTFALL_S


def _adopt(meter: AttemptMeter, sheet: Timesheet, created_at: float) -> AttemptMeter:
    """Replace the unreported time with what ``sheet`` says about it."""
    old = meter.sheet
    if old is None:
        # The node's clock may be wrong, and the report may have been slow. In doubt, the job pays
        # less.
        readings = (sheet.opened_at - created_at, meter.read_at - sheet.age_s - created_at)
        seconds = min((reading for reading in readings if reading >= 0), default=0.0)
        watched_s = max(0.0, meter.unreported_s - sheet.age_s)
        meter = replace(
            meter,
            lead_in=add_buckets(
                {_first_bucket(sheet): min(seconds, max(watched_s, UNWATCHED_START_S))}
            ),
        )
    elif sheet.opened_at != old.opened_at:  # a new coordinator found no saved state
        watched_s = meter.unreported_s - sheet.age_s
        between_s = sheet.opened_at - old.opened_at - old.age_s
        # The report may have been slow.
        gap = {Bucket.RECOVERY: between_s if 0 <= between_s < watched_s else watched_s}
        meter = replace(
            meter,
            lead_in=add_buckets(meter.lead_in, old.settled, {old.pending: old.pending_s}, gap),
            steps=min(0, meter.steps - old.steps),
        )
    return replace(meter, sheet=sheet, unreported_s=0.0)


def _first_bucket(sheet: Timesheet) -> Bucket:
    """Return how the timesheet began.

    An attempt that follows a lost one has no start-up, only recovery.
    """
    used = {*add_buckets(sheet.settled), sheet.pending}
    return (
        Bucket.RECOVERY
        if Bucket.RECOVERY in used and Bucket.STARTUP not in used
        else Bucket.STARTUP
    )


def _guesses(attempt: Attempt, meter: AttemptMeter) -> tuple[tuple[Bucket, float], ...]:
    """Return (bucket, seconds) for the time that the coordinator has not settled: what it left
    pending, then what it never reported.
    """
    sheet = meter.sheet or Timesheet()
    if (
        attempt.outcome is Outcome.LOST
        and attempt.reason not in ON_PURPOSE
        and sheet.pending is not Bucket.UNMEASURED
    ):
        return ((Bucket.RECOVERY, sheet.pending_s + meter.unreported_s),)
    return (sheet.pending, sheet.pending_s), (
        Bucket.UNMEASURED if meter.sheet else Bucket.STARTUP,
        meter.unreported_s,
    )


def _only_adds_idle_gpus(old: tuple[HardwareShare, ...], new: tuple[HardwareShare, ...]) -> bool:
    if sum(share.idle_gpus for share in new) <= sum(share.idle_gpus for share in old):
        return False
    return [replace(share, idle_gpus=0) for share in old] == [
        replace(share, idle_gpus=0) for share in new
    ]


def _post(
    attempt: Attempt, meter: AttemptMeter, shares: tuple[HardwareShare, ...]
) -> tuple[Attempt, tuple[LedgerPeriod, ...]]:
    """Return the attempt with ``meter``, and its changed periods.

    Those to delete have no length. ``shares``: what it holds from now on.
    """
    sheet = meter.sheet or Timesheet()
    settled = add_buckets(meter.lead_in, sheet.settled)
    steps = max(meter.steps, sheet.steps)
    settled_until = attempt.created_at + sum(settled.values())
    periods = stretch_periods(meter.open, attempt.created_at + meter.held_s, steps - meter.steps)
    periods = fill_periods(
        periods, subtract_buckets(settled, meter.closed), settled_until, _guesses(attempt, meter)
    )
    if _only_adds_idle_gpus(periods[-1].shares, shares):  # they were already idle while we measured
        periods[-1:] = split_work(periods[-1], IDLE_AFTER_S, shares)
    dropped = [
        LedgerPeriod(period.number, period.start, ()) for period in meter.open[len(periods) :]
    ]
    changed = (*(period for period in periods if period not in meter.open), *dropped)
    if shares != periods[-1].shares:
        periods.append(periods[-1].following(shares))
    final_until = settled_until + max(0.0, sheet.pending_s - GUESS_S) + TINY_S
    closing = [period.buckets for period in periods[:-1] if period.end <= final_until]
    meter = replace(
        meter,
        open=tuple(periods[len(closing) :]),
        closed=add_buckets(meter.closed, *closing),
        steps=steps,
    )
    return replace(attempt, meter=meter), changed
