"""PURE: puts every second of an attempt into one bucket.

    preparing | start-up | first step | steps | recovery or move | repeated steps | steps | ending

Time is settled only once we know what it was spent on: a silence may end in a step or in a failure.
Each entry begins where the last one ended, so the buckets add up by construction.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.protocol.report import RankPhase, StepTimes
from workers.contract.messages import Incident, Outcome, RankReport
from workers.contract.protection import LaterStage
from workers.contract.timesheet import Bucket, Timesheet
from workers.policy.diagnosis.counted_steps import resumed_step
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.group_state import TimeAccount

RANKS_RUN = frozenset(
    {CoordinatorState.LAUNCHING, CoordinatorState.TRAINING, CoordinatorState.ENDING}
)
LAST_STAGES = frozenset(
    {
        CoordinatorState.FINISHING,
        CoordinatorState.ENDING,
        CoordinatorState.SAVING,
        CoordinatorState.CLOSING,
        CoordinatorState.ENDED,
    }
)
PHASES = {
    RankPhase.COMPILE: Bucket.FIRST_STEP,
    RankPhase.EVAL: Bucket.BETWEEN_STEPS,
    RankPhase.SAVE: Bucket.CHECKPOINT,
    RankPhase.PAUSED: Bucket.MOVING,
    RankPhase.DONE: Bucket.ENDING,
}
# Fields of StepTimes. If one rank spends time on these, all others wait for it.
STALLS = {
    "compile": Bucket.FIRST_STEP,
    "between_steps": Bucket.BETWEEN_STEPS,
    "checkpoint": Bucket.CHECKPOINT,
}


def update_time_account(group: Group, now: float) -> Group:
    """Settle the time that the newest rank reports explain, and all the rest once the group has
    ended.
    """
    account = group.time_account
    if account.closed:
        return group
    if group.ranks and group.ranks[0].generation > account.generation:
        account = _book_start(group, account, now)
    if group.ranks and group.ranks[0].generation == account.generation:
        account = _book_steps(group, account, now)
        for restart in group.generation.rank_restarts:
            # Unlike a dead serving rank, a frozen one holds up the others.
            if restart.incident.cause == FailureCause.HANG:
                account = _settle(account, restart.decided_at, now, {Bucket.RECOVERY: 1.0})
        if group.stage is CoordinatorState.ENDING and any(
            r.phase is RankPhase.EVAL for r in group.ranks
        ):  # no step may follow to report it
            account = _settle(account, group.since, now, {Bucket.BETWEEN_STEPS: 1.0})
    if group.ranks and group.ranks[0].rank == 0 and group.later_stage:
        account = _book_later_stage(group, account, group.later_stage, now)
    if group.stage is CoordinatorState.ENDED:
        account = replace(
            _settle(account, now, now, {_guess_pending_bucket(group, account): 1.0}), closed=True
        )
    return (
        group
        if account is group.time_account
        else replace(group, time_account=_count_drill(group, account))
    )


def _count_drill(group: Group, account: TimeAccount) -> TimeAccount:
    """Count the time that ``account`` has newly lost as that of a drill, if the last failure before
    its end was one.
    """
    lost = (Bucket.RECOVERY, Bucket.REPEATED_STEPS)
    lost_s = sum(
        account.seconds.get(bucket, 0.0) - group.time_account.seconds.get(bucket, 0.0)
        for bucket in lost
    )
    if not lost_s:
        return account
    earlier = [incident for incident in group.history.incidents if incident.at <= account.until]
    cause = max(earlier, key=lambda incident: incident.at, default=None)
    return replace(account, drill_s=account.drill_s + lost_s) if cause and cause.drill else account


def set_preparing(group: Group, preparing: str, now: float) -> Group:
    """Record what a node prepares.

    Before the first ranks, that has its own bucket; later it is part of a recovery or a move.
    """
    if (
        bool(preparing) != bool(group.preparing)
        and group.generation.number < group.spec.first_generation
        and not group.time_account.closed
    ):
        group = replace(
            group,
            time_account=_settle(
                group.time_account,
                now,
                now,
                {_guess_pending_bucket(group, group.time_account): 1.0},
            ),
        )
    return group if preparing == group.preparing else replace(group, preparing=preparing)


def build_timesheet(group: Group, now: float) -> Timesheet:
    """Return where the group's time went until ``now``."""
    account = group.time_account
    pending_s = 0.0 if account.closed else max(0.0, now - account.until)
    age_s = max(now, account.until) - account.opened_at
    return Timesheet(
        account.seconds,
        _guess_pending_bucket(group, account),
        pending_s,
        age_s,
        account.new_steps,
        account.opened_at,
        account.drill_s,
    )


def _settle(
    account: TimeAccount, until: float, now: float, shares: dict[Bucket, float]
) -> TimeAccount:
    """Divide the time up to ``until`` by ``shares``, which add up to 1.

    ``until`` comes from a node's clock, which may be ahead.
    """
    length = min(until, now) - account.until
    if length <= 0:
        return account
    added = {
        bucket: account.seconds.get(bucket, 0.0) + length * share
        for bucket, share in shares.items()
        if share > 0
    }
    return replace(account, until=account.until + length, seconds=account.seconds | added)


def _interruptions(group: Group) -> list[Incident]:
    """Return the incidents that ended a generation."""
    return [incident for incident in group.history.incidents if not incident.number]


def _gap(group: Group, account: TimeAccount, generation: int) -> Bucket:
    """Return why no work was done between the last generation that worked and ``generation``."""
    if any(
        account.generation <= incident.generation < generation for incident in _interruptions(group)
    ):
        return Bucket.RECOVERY
    if account.generation >= group.spec.first_generation:
        return Bucket.MOVING
    return Bucket.RECOVERY if group.spec.follows_failure else Bucket.STARTUP


def _book_start(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle a generation's time up to its first step.

    A first step that a failure or a move made necessary counts toward that.
    """
    ranks = group.ranks
    generation = group.ranks[0].generation
    gap = _gap(group, account, generation)
    first = min(
        (r for r in ranks if r.first_step_at), key=lambda r: r.first_step_at or now, default=None
    )
    ready_at = max(r.restored_at or r.started_at or 0.0 for r in ([first] if first else ranks))
    account = _settle(account, ready_at, now, {gap: 1.0})
    if first is None:
        return _book_unmeasured(group, account, now)
    account = _settle(
        account,
        first.first_step_at or now,
        now,
        {Bucket.FIRST_STEP if gap is Bucket.STARTUP else gap: 1.0},
    )
    restored = first.restored or first.loaded_step or 0
    return _reach(
        replace(
            account, generation=generation, best_step=max(account.best_step, restored), times={}
        ),
        restored + 1,
    )


def _book_unmeasured(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle a generation that is over, if its script reports no steps."""
    ranks = group.ranks
    generation = group.ranks[0].generation
    runs = generation == group.generation.number and group.stage in RANKS_RUN
    never_steps = not group.progress.reports_steps or (
        not account.best_step and all(r.exit_code == 0 or r.restored_at is None for r in ranks)
    )
    if runs or not never_steps:
        return account
    ended_at = next(
        (i.at for i in _interruptions(group) if i.generation == generation),
        max(r.ended_at or now for r in ranks),
    )
    return replace(_settle(account, ended_at, now, {Bucket.UNMEASURED: 1.0}), generation=generation)


def _book_steps(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle the steps that all running ranks have reported.

    Once they stop, settle those that any rank has finished.
    """
    stepped = [(r.step, r.step_at, r.ended_at is None) for r in group.ranks if r.step and r.step_at]
    running = [
        (step, at)
        for step, at, runs in stepped
        if runs and group.stage is CoordinatorState.TRAINING
    ]
    step, at = (
        min(running) if running else max(((step, at) for step, at, _ in stepped), default=(0, now))
    )
    if step <= account.step:
        return account
    verified_until = max(account.step, min(step, _last_verification_step(group, account)))
    verifying = (verified_until - account.step) / (step - account.step)
    repeated = max(0, min(step, account.best_step) - verified_until) / (step - account.step)
    shares = {
        bucket: share * (1 - repeated - verifying)
        for bucket, share in _step_shares(group.ranks, account.times).items()
    }
    # Without run.restore, steps count from 1 again even if the script has loaded its own
    # checkpoint.
    again = (
        Bucket.REPEATED_STEPS
        if _follows_count(group, account) or any(r.restored is not None for r in group.ranks)
        else Bucket.UNMEASURED
    )
    account = _settle(account, at, now, shares | {again: repeated, Bucket.VERIFICATION: verifying})
    return _reach(
        replace(account, times=account.times | {r.rank: r.times for r in group.ranks if r.times}),
        step,
    )


def _last_verification_step(group: Group, account: TimeAccount) -> int:
    """Return the last step to book as verification, or 0.

    Every start pays for a slow first step, so that stays in its bucket. The step after the repeated
    ones is booked in its place.
    """
    newest = (
        group.restore.newest_step
        if group.restore and account.generation == group.generation.number
        else None
    )
    return 0 if newest is None else newest + 1


def _book_later_stage(
    group: Group, account: TimeAccount, later: LaterStage, now: float
) -> TimeAccount:
    """Settle a later stage.

    Its steps are not the job's, so all but the provably repeated ones are unmeasured.
    """
    rank = group.ranks[0]
    updates = group.ranks[0].updates
    runs_unseen = (
        later.step is None and rank.has_stepped_down and group.stage is CoordinatorState.TRAINING
    )
    if not (updates or runs_unseen):
        return account
    if account.generation < rank.generation:
        account = _settle(
            account,
            updates.first_step_at if updates else now,
            now,
            {_gap(group, account, rank.generation): 1.0},
        )
        account = replace(account, generation=rank.generation, step=later.after_step, times={})
    if updates is None:
        return _settle(account, now, now, {Bucket.UNMEASURED: 1.0})
    generation, settled = account.later_step
    if generation != rank.generation:
        settled = (later.resumed_step or 0) + 1
    reached = (
        0
        if later.resumed_step is None
        else max(later.starts.step_before or 0, later.starts.highest_lost_step)
    )
    repeated = max(0, min(updates.step, reached) - settled) / max(1, updates.step - settled)
    account = _settle(
        account,
        updates.step_at,
        now,
        {Bucket.REPEATED_STEPS: repeated, Bucket.UNMEASURED: 1 - repeated},
    )
    return replace(account, later_step=(rank.generation, updates.step))


def _follows_count(group: Group, account: TimeAccount) -> bool:
    """Return whether counted steps continue the numbers of earlier generations."""
    highest = max(group.progress.counted_step or 0, group.protection.starts.highest_lost_step)
    return resumed_step(group, group.ranks) is not None and highest >= account.best_step


def _reach(account: TimeAccount, step: int) -> TimeAccount:
    best_step = max(account.best_step, step)
    return replace(
        account,
        step=step,
        best_step=best_step,
        new_steps=account.new_steps + best_step - account.best_step,
    )


def _step_shares(
    ranks: tuple[RankReport, ...], settled: dict[int, StepTimes]
) -> dict[Bucket, float]:
    """Return how the ranks divided their time since ``settled``, as shares that add up to 1."""
    pairs = [(r.times, settled.get(r.rank, StepTimes(0, 0.0))) for r in ranks if r.times]
    pairs = [(new, old) for new, old in pairs if new.seconds > old.seconds]
    if not pairs:
        return {Bucket.PRODUCTIVE: 1.0}
    lengths = [new.seconds - old.seconds for new, old in pairs]

    def spent(part: str) -> list[float]:
        return [(getattr(new, part) or 0.0) - (getattr(old, part) or 0.0) for new, old in pairs]

    def mean(part: str) -> float:
        return sum(spent(part)) / sum(lengths)

    claims = {bucket: max(spent(part)) / max(lengths) for part, bucket in STALLS.items()}
    # The waiting ranks took this for communication.
    waited_for_stalls = sum(claims.values()) - sum(map(mean, STALLS))
    claims |= {
        Bucket.DATA_WAIT: mean("data_wait"),
        Bucket.COMMUNICATION: mean("communication") - max(0.0, waited_for_stalls),
    }
    shares: dict[Bucket, float] = {}
    for bucket, claim in (*claims.items(), (Bucket.PRODUCTIVE, 1.0)):
        shares[bucket] = max(0.0, min(claim, 1.0 - sum(shares.values())))
    return shares


def _guess_pending_bucket(group: Group, account: TimeAccount) -> Bucket:
    """Return the most likely bucket of the time that is not settled yet."""
    if (
        group.preparing
        and group.generation.number < group.spec.first_generation
        and not group.spec.follows_failure
    ):
        return Bucket.PREPARING
    if group.result.outcome is Outcome.LOST or any(
        incident.generation >= group.generation.number for incident in _interruptions(group)
    ):
        return Bucket.RECOVERY
    ranks = [r for r in group.ranks if r.generation == group.generation.number]
    if not ranks or account.generation < group.generation.number:
        gap = _gap(group, account, group.generation.number)
        if ranks and not group.progress.reports_steps and group.progress.counted_step is None:
            return Bucket.UNMEASURED
        return (
            Bucket.FIRST_STEP
            if gap is Bucket.STARTUP and any(r.restored_at for r in ranks)
            else gap
        )
    if group.stage is not CoordinatorState.TRAINING:
        return Bucket.ENDING if group.stage in LAST_STAGES else Bucket.MOVING
    if group.later_stage:
        return Bucket.UNMEASURED
    again = (
        Bucket.REPEATED_STEPS
        if group.progress.reports_steps or _follows_count(group, account)
        else Bucket.UNMEASURED
    )
    stepping = again if account.step < account.best_step else Bucket.PRODUCTIVE
    if account.step < _last_verification_step(group, account):
        stepping = Bucket.VERIFICATION
    return next((PHASES[r.phase] for r in ranks if r.phase in PHASES), stepping)
