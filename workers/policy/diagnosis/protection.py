"""PURE: decides a job's level of protection, and whether that is less than the job demands.

A rank has stepped down if it trains as it would without KeepStep, and so takes no snapshots.
"""

from collections.abc import Sequence

from keepstep.common.formatting import format_steps
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import (
    ADD_RESUME,
    NEVER_RESTORES,
    ProtectionLevel,
    ProtectionReport,
    RankPhase,
)
from keepstep.protocol.sanitizing import quote_job_text
from workers.contract.messages import FailureClass, RankReport
from workers.contract.protection import LastStart
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.states import Training

UNSEEN_S = 30.0  # a script that shows no step for this long may never show one
SHORTEST_EVALUATION_S = 0.5
LATE_REPORT_S = 5.0
ADD_CALLS = "To get snapshots, call `run.restore` and `run.step` in the script"
SNAPSHOTS = ProtectionReport(
    ProtectionLevel.SNAPSHOTS, "KeepStep saves and restores the training state"
)
DECLARED = ProtectionReport(
    ProtectionLevel.OWN_CHECKPOINTS,
    "`restart.resume` names the script's own checkpoints",
    ADD_CALLS,
)
OBSERVED = ProtectionReport(
    ProtectionLevel.OWN_CHECKPOINTS, "The script has resumed from its own checkpoint", ADD_CALLS
)
UNSEEN = ProtectionReport(
    ProtectionLevel.NONE,
    "KeepStep has seen no trainer that it knows, no `run.restore` and no update of an optimizer, "
    "as is normal while a script loads",
    ADD_RESUME,
)


def remember_protection(group: Group, now: float) -> Group:
    """Store in the group what its ranks show about their protection.

    The last level stays while they show none, as during a restart.
    """
    # "Unasked" means that a trainer's callback has connected the job to KeepStep, and the script
    # itself has never called ``keepstep.start``.
    if any(rank.is_unasked for rank in group.ranks):
        group = group.with_protection(is_unasked=True)
    # A rank without snapshots can resume only from the script's own checkpoints, so every later
    # start must get the arguments of ``restart.resume``.
    if group.spec.restart.resume and any(lacks_snapshots(rank) for rank in group.ranks):
        group = group.with_protection(needs_resume_arguments=True)
    report = decide_protection(group, now)
    if report is None:
        return group
    has_stepped_down = any(rank.has_stepped_down for rank in group.ranks)
    return group.with_protection(report=report, has_stepped_down=has_stepped_down)


def remember_start(group: Group, now: float) -> Group:
    """Store what the next start must know about this one: its files, and its last training."""
    ranks = group.ranks
    # After a stop, the ranks end as if their training had.
    if isinstance(group.state, Training) and any(rank.step or rank.restored for rank in ranks):
        is_mid_training = all(_is_inside_loop(rank, now) for rank in ranks if rank.step)
        group = group.with_protection(is_mid_training=is_mid_training and group.is_stepping)
    began_at = min((rank.started_at for rank in ranks if rank.started_at), default=None)
    if began_at is None:
        return group
    report = group.protection.report
    has_stepped = (group.progress.reached_step or 0) > group.spec.first_step
    is_ready = all(rank.restored is not None or rank.exit_code == 0 for rank in ranks)
    # That evidence may be from a training with snapshots, which says nothing about this one.
    resumes_itself = group.protection.has_resumed and not group.progress.reports_steps
    lacks_state = report in (None, DECLARED) or (report and report.level is ProtectionLevel.NONE)
    ends = [rank.ended_at for rank in ranks if rank.ended_at]
    start = LastStart(
        began_at,
        max(ends) if len(ends) == group.spec.world_size else None,
        is_preparing=not (has_stepped or is_ready),
        is_unprotected=bool(lacks_state) and not resumes_itself,
        job_id=group.spec.job_id,
    )
    return group.with_protection(
        last_start=start if start.is_preparing or start.is_unprotected else None
    )


def _is_inside_loop(rank: RankReport, now: float) -> bool:
    """Return whether a rank was last seen between two steps. A plain loop never reports its end."""
    slack_s = SHORTEST_EVALUATION_S if rank.ended_at else LATE_REPORT_S
    pause_s = (rank.ended_at or now) - (rank.step_at or 0.0) - 3 * (rank.step_seconds or 0.0)
    has_ended = rank.phase is not RankPhase.STEP or rank.has_left_trainer or rank.error
    return pause_s < slack_s and not has_ended


def decide_protection(group: Group, now: float) -> ProtectionReport | None:
    """Return the protection of the rank that has the least.

    None if the ranks do not show it yet.
    """
    reports = [report for report in map(_find_protection, group.ranks) if report]
    # A script that has shown nothing for long enough counts as unprotected.
    if not reports and group.protection.report is None and _runs_without_visible_steps(group, now):
        reports = [UNSEEN]
    lowest = min(reports, key=lambda report: report.level.order, default=None)
    if lowest is SNAPSHOTS and len(reports) < group.spec.world_size:  # the others may have less
        return None
    if lowest and lowest.level is ProtectionLevel.NONE and group.spec.restart.resume is not None:
        return DECLARED
    return OBSERVED if lowest == NEVER_RESTORES and _resumes_by_itself(group) else lowest


def _resumes_by_itself(group: Group) -> bool:
    """Return whether the newest restart with evidence has gone on from the script's checkpoint."""
    loaded_step = group.ranks[0].loaded_step
    if loaded_step is None or not group.resumes:
        return group.protection.report == OBSERVED
    return loaded_step > 0


def warn_if_started_over(group: Group, reached_step: int | None, now: float) -> Group:
    """Warn at a generation's first step if the job had trained, and may have lost that work.

    ``reached_step`` is how far the job had come before the ranks' newest reports.
    """
    rank = next((rank for rank in group.ranks if rank.step), None)
    # Of counted steps, only rank 0 knows where they go on.
    if rank is None or group.generation.has_stepped or (rank.counted and rank.rank):
        return group
    group = group.with_generation(has_stepped=True)
    if not reached_step:
        return group
    report = group.protection.report
    if rank.restored == 0:
        text = (
            f"The job started over, and lost {format_steps(reached_step, None)}. "
            "To have a checkpoint sooner, set `checkpoint.every_steps`"
        )
    elif rank.loaded_step == 0 and report == DECLARED:
        text = (
            "The script began again at its first update. Check that "
            "`restart.resume.when` matches a checkpoint, and that `args` restore all of it"
        )
    elif rank.loaded_step or rank.restored is not None:
        return group
    elif report and report.level is ProtectionLevel.NONE:
        verb = "started" if rank.loaded_step == 0 else "may have started"
        text = f"The job {verb} over. {ADD_RESUME}"
    else:
        return group
    return group.with_event(now, EventReason.STARTED_OVER, text)


def _find_protection(rank: RankReport) -> ProtectionReport | None:
    """Return the protection that a rank states or shows, or None if it is too early to tell."""
    if rank.protection is not None:
        return rank.protection
    if rank.restored is not None:  # the script has called ``run.restore``
        return SNAPSHOTS
    # A script that makes steps without that call gives KeepStep no state to save.
    return NEVER_RESTORES if rank.step else None


def lacks_snapshots(rank: RankReport) -> bool:
    return _find_protection(rank) not in (None, SNAPSHOTS)


def _runs_without_visible_steps(group: Group, now: float) -> bool:
    """Return whether the script seems to do its work without any step that KeepStep sees."""
    if any(rank.step or rank.restored is not None for rank in group.ranks):
        return False
    # A script that has reported steps before gets the full time for its start.
    seconds = group.spec.timeouts.start_s if group.progress.reports_steps else UNSEEN_S
    return has_run_or_succeeded(group, seconds, now)


def has_run_or_succeeded(group: Group, seconds: float, now: float) -> bool:
    """Return whether all ranks have succeeded, or one of them has run for ``seconds``."""
    ranks = group.ranks
    if len(ranks) < group.spec.world_size:
        return False
    if all(rank.exit_code == 0 for rank in ranks):
        return True
    longest_run_s = max((rank.ended_at or now) - (rank.started_at or now) for rank in ranks)
    return longest_run_s >= seconds


def judge_protection(
    group: Group, ranks: Sequence[RankReport], now: float
) -> FailureVerdict | None:
    """Return a failure verdict if the job has less protection than ``min_protection`` demands.

    A script that shows nothing may still be loading, so it gets ``timeouts.start_s``.
    """
    report = group.protection.report
    demanded = group.spec.restart.min_protection
    start_s = group.spec.timeouts.start_s
    if report is None or not report.level.is_below(demanded):
        return None
    is_evident = any(map(lacks_snapshots, ranks))
    if not (is_evident or has_run_or_succeeded(group, start_s, now)):
        return None
    evidence = quote_job_text(report.describe_refusal(demanded))
    if not is_evident and any(rank.ended_at is None for rank in ranks):
        evidence += f". If the script was still loading, raise timeouts.start_s = {start_s:g} s"
    return FailureVerdict(
        FailureClass.USER, FailureCause.LOW_PROTECTION, None, evidence, "low_protection", now
    )
