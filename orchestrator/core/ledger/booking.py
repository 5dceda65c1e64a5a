"""Adds the time that a job has used to the decision about it, so that both are saved together.

PURE.

Invariants
- The coordinator's timesheet counts, unless it claims far less than servers have watched, or more
  than can have passed. Without one, only time in which this server watched the group counts. So
  neither a jump of the clock nor a server that was down can invent hours.
- The meter stops when the attempt's outcome is known. Only the timesheet that the attempt left in
  storage can still correct it.

A bucket is a use of time, such as start-up or recovery. The timesheet is the coordinator's count of
seconds by bucket. It has settled time, whose bucket is certain, and pending time, whose bucket is a
guess. The meter is the server's running total for an attempt: ``lead_in`` (the time before the
timesheet), the timesheet, and ``unreported_s`` (the time watched since). Posting spreads the meter
over the ledger's periods. Each period has one set of hardware, its ``shares``, and stays open while
it may still change. A ``view`` is what the server has
just seen of the job's group.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from keepstep.protocol.reasons import EventReason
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

BOOKING_INTERVAL_S = 30.0  # between two bookings of a job that has no other news
# While a job just trains, its periods may lag this far behind its meter, which saves a statement
# per pass.
MAX_UNPOSTED_S = 5.0
UNWATCHED_START_S = 15.0  # the most that counts for starting a coordinator while no server watches
# Older guesses of a coordinator become final, so that few periods stay open.
GUESS_FINAL_AFTER_S = 6 * HOUR
DRIFT_S = 300.0  # how far an honest timesheet from storage may disagree with the server
# An honest timesheet may lag this far behind the watched time, because of slow reports or clocks.
SHORTFALL_S = 60.0
SHORTFALL_SHARE = 0.001
MAX_SHEET_NUMBER = 2**53  # a timesheet from storage with a larger number is ignored
BILLED_STATES = (AttemptState.PLANNED, AttemptState.ACTIVE, AttemptState.ENDING)


def book_time(
    update: JobUpdate,
    job: Job,
    before: Attempt | None,
    view: GroupView | None,
    nodes: Mapping[str, Node],
    now: float,
    at_once: bool,
    idle: IdleGpus,
) -> JobUpdate:
    """Return ``update`` with the time that the job has waited or held nodes since its last booking.

    ``job``, ``before``: job and attempt before the decision. ``nodes``: by id. ``at_once``:
    postpone nothing. ``idle``: the GPUs that the job leaves idle now.

    A new attempt only gets its meter. A running one advances its meter if the job has news, or
    ``BOOKING_INTERVAL_S`` has passed. Posting is left out while the job just trains and the periods
    lag only a little, which saves a database statement.
    """
    if update.job.state is not job.state:  # that ends a wait, if there was one
        update = replace(update, job=replace(update.job, waits=waits_until(job, before, now)))
        # A job that has just failed loses the steps that are in no checkpoint.
        if update.job.state is JobState.FAILED:
            update = with_lost_work(update)
    attempt = update.attempt
    if attempt is None:
        return update
    if before is None or before.number != attempt.number:
        return replace(update, attempt=replace(attempt, meter=_start_meter(attempt, nodes, now)))
    old_meter = before.meter
    if old_meter is None or view is None or before.state not in BILLED_STATES:
        return update
    if not (at_once or update.changed or abs(now - old_meter.read_at) >= BOOKING_INTERVAL_S):
        return update
    # Lost nodes are free, and nodes that do not train are booked in buckets of their own.
    gone, extra = _find_nontraining_nodes(attempt, view, old_meter)
    idle_gpus = {node_id: len(numbers) for node_id, numbers in idle.items()}
    old_hardware = (before.nodes, old_meter.gone, old_meter.extra, old_meter.idle_gpus)
    has_same_hardware = (attempt.nodes, gone, extra, idle_gpus) == old_hardware
    meter = _advance_meter(old_meter, before, view, now)
    meter = replace(meter, gone=gone, extra=extra, idle_gpus=idle_gpus)
    # Each of the two warnings is given once per attempt.
    if idle and not meter.had_idle_gpus:
        meter = replace(meter, had_idle_gpus=True)
        update = replace(update, events=(*update.events, warn_of_idle_gpus(before, idle, now)))
    if meter.was_overruled and not old_meter.was_overruled:
        update = replace(update, events=(*update.events, _warn_of_wrong_times(job, attempt, now)))
    is_routine = not update.events and attempt.state is before.state and has_same_hardware
    if is_routine and not at_once and abs(_posting_lag_s(attempt, meter)) < MAX_UNPOSTED_S:
        # Save only the meter, and leave the periods for a later booking.
        return replace(update, attempt=replace(attempt, meter=meter), changed=True)
    shares = old_meter.open[-1].shares
    if not has_same_hardware:
        shares = _sum_hardware(attempt, meter, nodes, earlier=shares)
    attempt, periods = _post_periods(attempt, meter, shares)
    # The group may have found the outcome of an earlier attempt in storage, which corrects the
    # periods of that attempt.
    run_ended = view.report.run_ended if view.report is not None else None
    return replace(update, attempt=attempt, periods=periods, run_ended=run_ended, changed=True)


def _start_meter(attempt: Attempt, nodes: Mapping[str, Node], now: float) -> AttemptMeter:
    """Return the meter of a new attempt, with one period that is still empty."""
    shares = _sum_hardware(attempt, AttemptMeter(read_at=now, open=()), nodes, earlier=())
    first_period = LedgerPeriod(number=0, start=attempt.created_at, shares=shares)
    return AttemptMeter(read_at=now, open=(first_period,))


def _warn_of_wrong_times(job: Job, attempt: Attempt, now: float) -> JobEvent:
    text = (
        f"the times that attempt {attempt.number} reports contradict the server's clock, "
        "so it pays for the time that the server saw"
    )
    return JobEvent(job.id, now, str(EventReason.RECORD_INCOMPLETE), text, attempt=attempt.number)


def _posting_lag_s(attempt: Attempt, meter: AttemptMeter) -> float:
    """Return how far the meter is ahead of the end of its last period."""
    return attempt.created_at + meter.held_s - meter.open[-1].end


def book_late_timesheet(
    attempt: Attempt, timesheet: Timesheet, ended_by: float
) -> tuple[Attempt, tuple[LedgerPeriod, ...]]:
    """Correct an attempt that seemed lost, but had ended and left ``timesheet`` in storage.

    Return it and its changed periods. The job can forge that file. So a sheet is ignored if it
    takes back settled or watched time, or runs past ``ended_by``.
    """
    numbers = (
        *timesheet.settled.values(),
        timesheet.pending_s,
        timesheet.age_s,
        timesheet.steps,
        timesheet.opened_at,
    )
    meter = attempt.meter
    if (
        meter is None
        or not _is_billable(timesheet)
        or not all(-TINY_S <= number <= MAX_SHEET_NUMBER for number in numbers)
    ):
        return attempt, ()
    # The total with this sheet must lie between the time that was settled already and the longest
    # that the attempt can have lasted, give or take ``DRIFT_S``.
    corrected = _adopt(meter, timesheet, attempt.created_at)
    settled_s = meter.held_s - meter.unreported_s - (meter.sheet or Timesheet()).pending_s
    longest_possible_s = ended_by - attempt.created_at
    is_plausible = settled_s - DRIFT_S <= corrected.held_s <= longest_possible_s + DRIFT_S
    if _falls_short(corrected) or not is_plausible:
        return attempt, ()
    return _post_periods(attempt, corrected, meter.open[-1].shares)


def waits_until(job: Job, attempt: Attempt | None, now: float) -> WaitTimes:
    """Return the job's waits, including the current one. ``attempt``: its newest."""
    # Waiting for other jobs to end (``chain.awaits``) does not count as time in the queue.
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
    """Return the seconds that an attempt has held its nodes, but that no period shows yet.

    The time since the meter was last read counts only up to the usual delay. After an outage of the
    server, only the group's next report can tell.
    """
    meter = attempt.meter
    if meter is None or attempt.state not in BILLED_STATES:
        return 0.0
    metered_s = max(0.0, _posting_lag_s(attempt, meter))
    since_reading_s = max(0.0, now - meter.read_at)
    return metered_s + min(since_reading_s, BOOKING_INTERVAL_S + MAX_UNPOSTED_S)


def _find_nontraining_nodes(
    attempt: Attempt, view: GroupView, meter: AttemptMeter
) -> tuple[tuple[int, ...], dict[int, Bucket]]:
    """Return the indexes of the nodes that are gone, and a bucket for others that do not train.

    These are the meter's new ``gone`` and ``extra``. Without a current report, the old ones stay.
    The attempt holds nodes that are gone until they are replaced and cleaned up.
    """
    report = view.report
    if report is None or report.nodes is None or report.version < attempt.report_version:
        return meter.gone, meter.extra
    indexes = {place.index for place in attempt.nodes}
    return tuple(sorted(report.nodes.gone)), classify_extra_nodes(indexes, report.nodes)


def classify_extra_nodes(indexes: set[int], report: NodeReport) -> dict[int, Bucket]:
    """Return the bucket of each node that an attempt pays for, but that does not train.

    Such a node is a spare, part of a recovery, or part of a planned move. ``indexes``: of all the
    attempt's nodes. In the coordinator's ``report``, ``lineup`` has the nodes that train, ``idle``
    the spares, and ``gone`` the lost ones.
    """
    billed = indexes - report.gone
    just_granted = sorted(index for index in billed if not report.has_accepted(index))
    # New nodes first fill the places that are missing. The rest will be spares.
    spares = billed & report.idle.union(just_granted[report.missing :])
    buckets = dict.fromkeys(spares, Bucket.SPARE)
    changing = billed - spares - report.lineup  # they warm up, or hand over their state
    sick = set(report.sick)
    # Count as a recovery: a sick node, and one arriving node for each training node that is sick or
    # gone. A draining node is leaving, so it replaces none. Other changes are planned moves.
    faulty = report.lineup & (sick | report.gone)
    replacements = sorted(changing - report.draining)[: len(faulty)]
    for index in changing:
        buckets[index] = (
            Bucket.RECOVERY if index in sick or index in replacements else Bucket.MOVING
        )
    return buckets


def _sum_hardware(
    attempt: Attempt,
    meter: AttemptMeter,
    nodes: Mapping[str, Node],
    earlier: tuple[HardwareShare, ...],
) -> tuple[HardwareShare, ...]:
    """Return the hardware that an attempt pays for, summed up by node labels and bucket.

    Labels decide the price. ``meter.extra`` has the bucket of each node that does not train. A node
    that Ray does not list now gets the labels of the largest of the ``earlier`` shares.
    """
    usual_labels = max(earlier, key=lambda share: share.cpus).labels if earlier else ()
    ids_by_kind: dict[tuple[LabelPairs, Bucket | None], list[str]] = {}
    for place in attempt.nodes:
        if place.index in meter.gone:
            continue
        node = nodes.get(place.node_id)
        labels = usual_labels if node is None else tuple(sorted(node.labels.items()))
        ids_by_kind.setdefault((labels, meter.extra.get(place.index)), []).append(place.node_id)
    shares = [
        HardwareShare(
            gpus=len(ids) * attempt.gpus_per_node,
            cpus=len(ids) * attempt.cpus_per_node,
            labels=labels,
            booked_as=bucket,
            idle_gpus=sum(meter.idle_gpus.get(node_id, 0) for node_id in ids),
        )
        for (labels, bucket), ids in ids_by_kind.items()
    ]
    return tuple(sorted(shares, key=lambda share: (share.labels, share.booked_as or "")))


def _advance_meter(
    meter: AttemptMeter, attempt: Attempt, view: GroupView, now: float
) -> AttemptMeter:
    """Advance the meter to ``now`` by the server's clock, then take in the group's timesheet.

    The server overrules a timesheet that claims an impossible time, or far too little.
    """
    # Only time in which this server has watched the group counts, less any in which the group was
    # missing. A planned group is not missing, because it is still being created.
    absent_s = 0.0
    if view.absence is not None and attempt.state is not AttemptState.PLANNED:
        absent_s = view.absence.for_s
    if view.watched_s >= meter.watched_s:
        newly_watched_s = view.watched_s - meter.watched_s
    else:  # the watch has begun again since the last reading
        newly_watched_s = view.watched_s
    new_s = max(0.0, min(now - meter.read_at, newly_watched_s) - absent_s)
    # ``observed_s`` is how long servers have seen the group exist. Timesheets are checked against
    # it.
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
    if report is None or report.timesheet is None:
        return meter
    # Ignore an outdated report. One with an outcome always counts, because outcomes are final.
    if report.version < attempt.report_version and report.outcome is None:
        return meter
    adopted = _adopt(meter, report.timesheet, attempt.created_at)
    longest_possible_s = max(now - attempt.created_at, observed_s) + CLOCK_SKEW_S
    if not _is_billable(report.timesheet) or adopted.held_s > longest_possible_s:
        return replace(meter, was_overruled=True)
    # Keep a timesheet that claims too little, but add the rest of the observed time.
    if _falls_short(adopted):
        return replace(adopted, unreported_s=observed_s - adopted.held_s, was_overruled=True)
    return adopted


def _is_billable(timesheet: Timesheet) -> bool:
    """Return whether a timesheet uses only the buckets for which the ledger keeps seconds.

    Time in any other bucket would be free.
    """
    return all(bucket in TIMED_BUCKETS for bucket in (*timesheet.settled, timesheet.pending))


def _falls_short(meter: AttemptMeter) -> bool:
    """Return whether the meter shows clearly less time than servers have seen the group exist."""
    return meter.held_s < meter.observed_s * (1 - SHORTFALL_SHARE) - SHORTFALL_S


def _adopt(meter: AttemptMeter, timesheet: Timesheet, created_at: float) -> AttemptMeter:
    """Replace the meter's unreported time with what ``timesheet`` says about it.

    Time that the sheet does not cover goes into ``lead_in``. For the attempt's first sheet, that is
    the time since the attempt's creation. An update of the known sheet simply replaces it.
    """
    if meter.sheet is None:
        # There are two ways to measure how long the coordinator took to start. The node's clock may
        # be wrong, and the report may have been slow. In doubt, the job pays less.
        by_node_clock_s = timesheet.opened_at - created_at
        by_server_clock_s = meter.read_at - timesheet.age_s - created_at
        readings = (by_node_clock_s, by_server_clock_s)
        start_s = min((reading for reading in readings if reading >= 0), default=0.0)
        # Bill that start only as far as the server has watched it. The first ``UNWATCHED_START_S``
        # count even if no server has watched.
        watched_s = max(0.0, meter.unreported_s - timesheet.age_s)
        billed_s = min(start_s, max(watched_s, UNWATCHED_START_S))
        meter = replace(meter, lead_in=add_buckets({_first_bucket(timesheet): billed_s}))
    return replace(meter, sheet=timesheet, unreported_s=0.0)


def _first_bucket(timesheet: Timesheet) -> Bucket:
    """Return the bucket for the time before an attempt's first timesheet was opened.

    An attempt that follows a lost one has no start-up, only recovery.
    """
    # ``add_buckets`` drops the buckets that have no seconds.
    used_buckets = {*add_buckets(timesheet.settled), timesheet.pending}
    if Bucket.RECOVERY in used_buckets and Bucket.STARTUP not in used_buckets:
        return Bucket.RECOVERY
    return Bucket.STARTUP


def _guess_unsettled_time(
    attempt: Attempt, meter: AttemptMeter
) -> tuple[tuple[Bucket, float], ...]:
    """Return (bucket, seconds) for the time that the coordinator has not settled.

    First comes the timesheet's pending time, then the time that it never reported. If a failure
    ended the attempt, both count as recovery, unless the script reports no steps (``UNMEASURED``).
    """
    timesheet = meter.sheet or Timesheet()
    has_failed = attempt.outcome is Outcome.LOST and attempt.reason not in ON_PURPOSE
    if has_failed and timesheet.pending is not Bucket.UNMEASURED:
        return ((Bucket.RECOVERY, timesheet.pending_s + meter.unreported_s),)
    # An attempt that has never sent a timesheet was still starting. After a timesheet, we cannot
    # tell what the time was used for.
    unreported_bucket = Bucket.UNMEASURED if meter.sheet else Bucket.STARTUP
    return (timesheet.pending, timesheet.pending_s), (unreported_bucket, meter.unreported_s)


def _only_adds_idle_gpus(old: tuple[HardwareShare, ...], new: tuple[HardwareShare, ...]) -> bool:
    """Return whether ``new`` is the same hardware as ``old``, but with more idle GPUs."""
    if sum(share.idle_gpus for share in new) <= sum(share.idle_gpus for share in old):
        return False
    old_hardware = [replace(share, idle_gpus=0) for share in old]
    new_hardware = [replace(share, idle_gpus=0) for share in new]
    return old_hardware == new_hardware


def _post_periods(
    attempt: Attempt, meter: AttemptMeter, shares: tuple[HardwareShare, ...]
) -> tuple[Attempt, tuple[LedgerPeriod, ...]]:
    """Spread the meter's time over its open periods, and close those that cannot change anymore.

    Return the attempt with the updated meter, and the periods that have changed. Those to delete
    have no length. ``shares``: the hardware that it holds from now on.
    """
    timesheet = meter.sheet or Timesheet()
    settled = add_buckets(meter.lead_in, timesheet.settled)
    steps = max(meter.steps, timesheet.steps)
    settled_until = attempt.created_at + sum(settled.values())
    # First make the periods as long as the meter's time. Then divide their time into buckets,
    # leaving out the seconds that closed periods have already.
    periods = stretch_periods(meter.open, attempt.created_at + meter.held_s, steps - meter.steps)
    periods = fill_periods(
        periods,
        subtract_buckets(settled, meter.closed),
        settled_until,
        _guess_unsettled_time(attempt, meter),
    )
    if _only_adds_idle_gpus(periods[-1].shares, shares):
        # Date the change back, because a GPU counts as idle only after ``IDLE_AFTER_S`` without
        # work.
        periods[-1:] = split_work(periods[-1], IDLE_AFTER_S, shares)
    # A correction may have shortened the time, so that the last saved periods no longer exist.
    dropped = [
        LedgerPeriod(period.number, period.start, ()) for period in meter.open[len(periods) :]
    ]
    changed = (*(period for period in periods if period not in meter.open), *dropped)
    if shares != periods[-1].shares:
        periods.append(periods[-1].following(shares))
    # Time is final once it is settled, or its guess is old. The last period always stays open.
    final_until = settled_until + max(0.0, timesheet.pending_s - GUESS_FINAL_AFTER_S) + TINY_S
    closing_buckets = [period.buckets for period in periods[:-1] if period.end <= final_until]
    meter = replace(
        meter,
        open=tuple(periods[len(closing_buckets) :]),
        closed=add_buckets(meter.closed, *closing_buckets),
        steps=steps,
    )
    return replace(attempt, meter=meter), changed
