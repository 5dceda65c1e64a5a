"""Books the time that jobs have held their nodes, and the GPUs that no job holds. PURE.

A job's booking is added to the decision about it, to save both together. The server's clock says
how long a job pays. The coordinator's timesheet only divides that time into buckets, such as new
steps or recovery.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from keepstep import schemas
from orchestrator.costs.model import (
    HOUR,
    TINY_S,
    AttemptMeter,
    BucketAmounts,
    HardwareShare,
    LedgerPeriod,
    WaitTimes,
    add_buckets,
    divide_periods,
    extend_periods,
    subtract_buckets,
)
from orchestrator.costs.rules.prices import HourlyRate
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, GroupPresence, GroupView, IdleGpus, Job
from orchestrator.jobs.model.states import AttemptState, Continuation, JobState, get_continuation
from orchestrator.jobs.rules.lifecycle.inactive_jobs import waiting_since
from orchestrator.jobs.rules.lifecycle.unsaved_work import with_lost_work
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from orchestrator.nodes.rules.gpu_use import warn_of_idle_gpus
from workers.contract.messages import Bucket, NodeReport, Outcome, Timesheet

LabelPairs = tuple[tuple[str, str], ...]


@dataclass
class GpuSeconds:
    """The time of the GPUs on nodes with the same labels. ``cordoned`` is a part of ``idle``.

    ``watched``: the seconds in which the server watched the nodes. Only the entry without labels
    has them.
    """

    gpus: float = 0.0
    idle: float = 0.0
    cordoned: float = 0.0
    watched: float = 0.0


def measure_gpus(
    nodes: Iterable[Node], attempts: Iterable[Attempt], seconds: float
) -> dict[LabelPairs, GpuSeconds]:
    """Return the GPU time of the reachable nodes in ``seconds``, by the nodes' labels.

    A GPU is idle unless a job pays for it, as it does for those of its spare nodes.
    """
    held_gpus = Counter[str]()
    for attempt in attempts:
        if attempt.state is not AttemptState.ENDED:
            gone = attempt.meter.gone if attempt.meter else ()
            for node_id in {place.node_id for place in attempt.nodes if place.index not in gone}:
                held_gpus[node_id] += attempt.gpus_per_node
    by_labels: dict[LabelPairs, GpuSeconds] = {(): GpuSeconds(watched=seconds)}
    for node in nodes:
        if node.gpus and node.state is NodeState.READY:
            total = by_labels.setdefault(tuple(sorted(node.labels.items())), GpuSeconds())
            idle_s = max(0, node.gpus - held_gpus[node.id]) * seconds
            total.gpus += node.gpus * seconds
            total.idle += idle_s
            total.cordoned += 0.0 if node.desired is DesiredNodeState.SCHEDULABLE else idle_s
    return by_labels


def sum_idle_time(priced: list[tuple[GpuSeconds, HourlyRate]]) -> schemas.Idle:
    """Sum up GPU time. Each item comes with the rate of one of its GPUs."""
    idle_hours = sum(time.idle for time, _ in priced) / HOUR
    all_hours = sum(time.gpus for time, _ in priced) / HOUR
    costs = [
        time.idle / HOUR * rate.hourly
        for time, rate in priced
        if time.gpus and rate.hourly is not None
    ]
    return schemas.Idle(
        gpu_hours=idle_hours,
        cordoned_gpu_hours=sum(time.cordoned for time, _ in priced) / HOUR,
        capacity_gpu_hours=all_hours,
        share=idle_hours / all_hours if all_hours else None,
        cost=sum(costs) if costs else None,
        missing_prices=sorted(
            {name for time, rate in priced if time.idle for name in rate.missing}
        ),
        recorded_seconds=sum(time.watched for time, _ in priced),
    )


BOOKING_INTERVAL_S = 30.0  # between two bookings of a job that has no other news
MAX_OPEN_PERIODS = 8  # a script without steps never settles its time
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
    book even if the job has no news. ``idle``: the GPUs that the job leaves idle now.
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
        shares = _sum_hardware(attempt, AttemptMeter(open=()), nodes, earlier=())
        first_period = LedgerPeriod(number=0, start=attempt.created_at, shares=shares)
        return replace(update, attempt=replace(attempt, meter=AttemptMeter((first_period,))))
    meter = before.meter
    if meter is None or view is None or before.state not in BILLED_STATES:
        return update
    until = _find_held_until(meter, view, now)
    if not (at_once or update.changed or until - meter.booked_until >= BOOKING_INTERVAL_S):
        return update
    # A job that runs in place has not asked for its GPUs.
    if idle and not meter.had_idle_gpus and not update.job.spec.in_place:
        update = replace(update, events=(*update.events, warn_of_idle_gpus(before, idle, now)))
    meter = _advance_meter(meter, before, view, until)
    periods = divide_periods(meter.open, subtract_buckets(_sum_time(attempt, meter), meter.closed))
    meter = _note_hardware(replace(meter, open=periods), attempt, view, nodes, idle)
    attempt = replace(attempt, meter=_close_periods(attempt, meter))
    return replace(update, attempt=attempt, periods=periods, changed=True)


def _find_held_until(meter: AttemptMeter, view: GroupView, now: float) -> float:
    """Return the Unix time up to which an attempt pays.

    A group that is still there pays for all the time since its last booking, even if the server or
    Ray was down meanwhile. One that has vanished pays nothing more.
    """
    report = view.report
    if report is not None and report.outcome is not None and report.timesheet is not None:
        # It may have ended long ago, while the server was down.
        sheet_began_at = meter.booked_until - meter.unreported_s - meter.sheet_s
        return min(now, sheet_began_at + report.timesheet.total_s)
    # A server that has just started waits for a report, which may say that the group has ended.
    stays_silent = view.presence is GroupPresence.SILENT and view.in_state_s >= BOOKING_INTERVAL_S
    return now if report is not None or stays_silent else meter.booked_until


def _advance_meter(
    meter: AttemptMeter, attempt: Attempt, view: GroupView, until: float
) -> AttemptMeter:
    """Extend the open periods to the Unix time ``until``, and take in the group's timesheet."""
    added_s = max(0.0, until - meter.booked_until)
    meter = replace(meter, unreported_s=meter.unreported_s + added_s)
    report = view.report
    # An outdated report does not count, unless it has the outcome.
    if report and report.timesheet and (report.version >= attempt.report_version or report.outcome):
        meter = replace(meter, sheet=report.timesheet, unreported_s=0.0)
    steps = max(meter.steps, meter.sheet.steps if meter.sheet else 0)
    return replace(meter, open=extend_periods(meter.open, until, steps - meter.steps), steps=steps)


def _sum_time(attempt: Attempt, meter: AttemptMeter) -> BucketAmounts:
    """Return all seconds of an attempt by bucket: before its timesheet, in it, and after it."""
    sheet = meter.sheet or Timesheet()
    # An attempt that follows a lost one has no start-up, only recovery.
    used_buckets = {*add_buckets(sheet.settled), sheet.pending}
    follows_failure = Bucket.RECOVERY in used_buckets and Bucket.STARTUP not in used_buckets
    first_bucket = Bucket.RECOVERY if follows_failure else Bucket.STARTUP
    before_s = meter.booked_until - attempt.created_at - meter.sheet_s - meter.unreported_s
    pending_bucket = sheet.pending
    last_bucket = Bucket.UNMEASURED if meter.sheet else Bucket.STARTUP
    is_on_purpose = get_continuation(attempt.reason) is not Continuation.RELAUNCH
    has_failed = attempt.outcome is Outcome.LOST and not is_on_purpose
    if has_failed and sheet.pending is not Bucket.UNMEASURED:
        pending_bucket = Bucket.RECOVERY
        last_bucket = Bucket.RECOVERY
    return add_buckets(
        {first_bucket: before_s},
        sheet.settled,
        {pending_bucket: sheet.pending_s},
        {last_bucket: meter.unreported_s},
    )


def _close_periods(attempt: Attempt, meter: AttemptMeter) -> AttemptMeter:
    """Close all periods but the last, once the timesheet has settled their time."""
    *earlier, last = meter.open
    guessed_s = meter.unreported_s + (meter.sheet.pending_s if meter.sheet else 0.0)
    is_settled = guessed_s <= last.seconds + TINY_S
    if earlier and (is_settled or len(meter.open) > MAX_OPEN_PERIODS):
        closed = subtract_buckets(_sum_time(attempt, meter), last.buckets)
        return replace(meter, open=(last,), closed=closed)
    return meter


def waits_until(job: Job, attempt: Attempt | None, now: float) -> WaitTimes:
    """Return the job's waits, including the current one. ``attempt``: its newest."""
    # Waiting for other jobs to end (``awaits``) does not count as time in the queue.
    if job.state is JobState.PENDING and not job.awaits:
        return replace(
            job.waits, queued_s=job.waits.queued_s + max(0.0, now - waiting_since(job, attempt))
        )
    if job.state is JobState.SUSPENDED and job.suspended_at is not None:
        return replace(
            job.waits, suspended_s=job.waits.suspended_s + max(0.0, now - job.suspended_at)
        )
    return job.waits


def unbooked_s(attempt: Attempt, now: float) -> float:
    """Return the seconds that a running attempt has held its nodes since its last booking.

    They count only up to the usual delay, because the group may have ended during an outage.
    """
    since_s = now - attempt.meter.booked_until if attempt.meter else 0.0
    return min(max(0.0, since_s), 2 * BOOKING_INTERVAL_S)


def _note_hardware(
    meter: AttemptMeter,
    attempt: Attempt,
    view: GroupView,
    nodes: Mapping[str, Node],
    idle: IdleGpus,
) -> AttemptMeter:
    """Record which nodes are gone, stand by or idle, and begin a new period if that has changed."""
    report = view.report
    if report and report.nodes and report.version >= attempt.report_version:
        extra = classify_extra_nodes({place.index for place in attempt.nodes}, report.nodes)
        meter = replace(meter, gone=tuple(sorted(report.nodes.gone)), extra=extra)
    idle_gpus = {node_id: len(numbers) for node_id, numbers in idle.items()}
    meter = replace(meter, idle_gpus=idle_gpus, had_idle_gpus=meter.had_idle_gpus or bool(idle))
    last = meter.open[-1]
    shares = _sum_hardware(attempt, meter, nodes, earlier=last.shares)
    if shares == last.shares:
        return meter
    return replace(meter, open=(*meter.open, LedgerPeriod(last.number + 1, last.end, shares)))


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
