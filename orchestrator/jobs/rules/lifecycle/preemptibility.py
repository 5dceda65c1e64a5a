"""Learns from a coordinator's reports whether a job can make room for others, and what that costs.

PURE.

To make room, a job saves its state and leaves its nodes. If it cannot save, its coordinator reports
a ``refusal``, and the job is left alone until ``stays_until``. The minimum run is how long a job
may train on new nodes before it can be preempted.
"""

from dataclasses import replace

from keepstep.protocol.reasons import WARNINGS, Reason, WarningScope
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.scheduling.model import SchedulingStatus
from workers.contract.messages import GroupPhase, GroupReport

REFUSED_S = 1800.0  # a job that could not save is left alone for this long
# A job that is unable to save for this long is preempted anyway, because it can fake an outage of
# its storage.
EXCUSED_S = 2 * 3600.0
BREAK_S = 2 * REFUSED_S  # after this long without such trouble, that time starts again


def has_overstayed(job: Job, now: float) -> bool:
    """Return whether the job has been unable to save for so long that it must make room anyway.

    Without this limit, a job could keep its nodes by faking an outage of its storage.
    """
    if job.scheduling.unable_to_save is None or not job.cannot_save(now):
        return False
    first_unable_at, last_unable_at = job.scheduling.unable_to_save
    # If the job is waiting for its storage, it is unable to save right now. If it has refused to
    # leave, we know that it was unable only up to the last report of that refusal.
    until = now if job.reason == Reason.STORAGE_UNAVAILABLE else last_unable_at
    return until - first_unable_at > EXCUSED_S


def _track_inability(job: Job, report: GroupReport, now: float) -> tuple[float, float] | None:
    """Return when the job was first and last unable to save, with this report taken in.

    A successful checkpoint in between does not reset these times. Otherwise a job could keep its
    nodes by writing its regular checkpoints, and letting only the one before it leaves fail.
    """
    recorded = job.scheduling.unable_to_save
    was_waiting_for_storage = job.reason == Reason.STORAGE_UNAVAILABLE
    refuses_to_leave = report.nodes and report.nodes.refusal
    if not (was_waiting_for_storage or report.waits_for_storage or refuses_to_leave):
        return recorded
    if recorded:
        first_at, last_at = recorded
        # It is still the same trouble, unless the job has been free of it for ``BREAK_S``.
        if was_waiting_for_storage or now - last_at < BREAK_S:
            return first_at, now
    return now, now


def update_scheduling_status(
    job: Job, attempt: Attempt, report: GroupReport, now: float
) -> SchedulingStatus:
    """Return what the scheduler knows about a job after a report, such as whether it can resume.

    Job and attempt must have taken in that report already.
    """
    scheduling = replace(job.scheduling, unable_to_save=_track_inability(job, report, now))
    # A warning that concerns every resume puts its ability to resume in doubt.
    if any(WARNINGS.get(event.reason) is WarningScope.EVERY_RESUME for event in report.events):
        scheduling = replace(scheduling, can_resume=False)
    if report.checkpoints:
        scheduling = replace(scheduling, save_s=report.checkpoints[-1].write_seconds)
    # Reports repeat a refusal, so start a new pause only after the last one is over.
    if report.nodes is not None and report.nodes.refusal and (scheduling.stays_until or 0.0) < now:
        scheduling = replace(scheduling, stays_until=now + REFUSED_S)
    # Look only at ranks that train. One that serves, such as a parameter server, neither restores
    # nor makes steps.
    ranks = [
        rank for rank in attempt.ranks if not rank.serves and rank.generation == report.generation
    ]
    if report.phase is not GroupPhase.RUNNING or not ranks:
        return scheduling
    # It has shown that it can resume once it has a checkpoint, and all ranks call ``run.restore``.
    if (
        scheduling.can_resume is None
        and job.checkpoint_step is not None
        and all(rank.restored_at for rank in ranks)
    ):
        scheduling = replace(scheduling, can_resume=True)
    scheduling = replace(scheduling, elastic=all(rank.elastic for rank in ranks))
    # The minimum run counts from ``trains_since``, and begins again on other nodes. To notice that,
    # ``lineup`` keeps the number and a hash of the nodes that train.
    active_nodes = tuple(dict.fromkeys(rank.node_index for rank in ranks))
    signature = (len(active_nodes), hash(active_nodes))
    old_node_count, _ = scheduling.lineup
    has_shrunk = len(active_nodes) < old_node_count
    if scheduling.trains_since is not None and (signature == scheduling.lineup or has_shrunk):
        # Neither a restart in place nor shrinking renews the minimum run.
        return replace(scheduling, lineup=signature)
    restore_times = [
        rank.first_step_at - rank.started_at
        for rank in ranks
        if rank.first_step_at and rank.started_at
    ]
    return replace(
        scheduling, trains_since=now, lineup=signature, restore_s=max([0.0, *restore_times])
    )
