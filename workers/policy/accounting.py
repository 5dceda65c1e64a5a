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
    """Settle the time that the newest rank reports explain, and the rest once the group ends."""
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
        is_ending = group.stage is CoordinatorState.ENDING
        # No step may follow to report the evaluation.
        if is_ending and any(rank.phase is RankPhase.EVAL for rank in group.ranks):
            account = _settle(account, group.since, now, {Bucket.BETWEEN_STEPS: 1.0})
    if group.ranks and group.ranks[0].rank == 0 and group.later_stage:
        account = _book_later_stage(group, account, group.later_stage, now)
    if group.stage is CoordinatorState.ENDED:
        account = replace(_settle_pending(group, account, now), closed=True)
    if account is group.time_account:
        return group
    return replace(group, time_account=_count_drill(group, account))


def _count_drill(group: Group, account: TimeAccount) -> TimeAccount:
    """Count newly lost time toward drills, if the last failure within ``account`` was a drill."""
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
    begins_or_ends = bool(preparing) != bool(group.preparing)
    has_launched = group.generation.number >= group.spec.first_generation
    if begins_or_ends and not has_launched and not group.time_account.closed:
        group = replace(group, time_account=_settle_pending(group, group.time_account, now))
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


def _settle_pending(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    return _settle(account, now, now, {_guess_pending_bucket(group, account): 1.0})


def _interruptions(group: Group) -> list[Incident]:
    """Return the incidents that ended a generation."""
    return [incident for incident in group.history.incidents if not incident.number]


def _gap(group: Group, account: TimeAccount, generation: int) -> Bucket:
    """Return why no work was done between the last generation that worked and ``generation``."""
    incidents = _interruptions(group)
    if any(account.generation <= incident.generation < generation for incident in incidents):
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
    stepped = [rank for rank in ranks if rank.first_step_at]
    first = min(stepped, key=lambda rank: rank.first_step_at or now, default=None)
    awaited = (first,) if first else ranks
    ready_at = max(rank.restored_at or rank.started_at or 0.0 for rank in awaited)
    account = _settle(account, ready_at, now, {gap: 1.0})
    if first is None:
        return _book_unmeasured(group, account, now)
    bucket = Bucket.FIRST_STEP if gap is Bucket.STARTUP else gap
    account = _settle(account, first.first_step_at or now, now, {bucket: 1.0})
    restored = first.restored or first.loaded_step or 0
    best_step = max(account.best_step, restored)
    account = replace(account, generation=generation, best_step=best_step, times={})
    return _reach(account, restored + 1)


def _book_unmeasured(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle a generation that is over, if its script reports no steps."""
    ranks = group.ranks
    generation = group.ranks[0].generation
    if generation == group.generation.number and group.stage in RANKS_RUN:
        return account
    was_cut_short = any(rank.exit_code != 0 and rank.restored_at is not None for rank in ranks)
    if group.progress.reports_steps and (account.best_step or was_cut_short):
        return account
    causes = [incident for incident in _interruptions(group) if incident.generation == generation]
    ended_at = causes[0].at if causes else max(rank.ended_at or now for rank in ranks)
    return replace(_settle(account, ended_at, now, {Bucket.UNMEASURED: 1.0}), generation=generation)


def _find_finished_step(group: Group, now: float) -> tuple[int, float]:
    """Return the newest step that all running ranks have reported, and its time.

    Once they stop, return the newest that any rank has finished.
    """
    stepped = []
    running = []
    for rank in group.ranks:
        if rank.step and rank.step_at:
            stepped.append((rank.step, rank.step_at))
            if rank.ended_at is None:
                running.append((rank.step, rank.step_at))
    if running and group.stage is CoordinatorState.TRAINING:
        return min(running)
    return max(stepped, default=(0, now))


def _book_steps(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle the steps that the ranks have finished."""
    step, at = _find_finished_step(group, now)
    if step <= account.step:
        return account
    verified_until = max(account.step, min(step, _last_verification_step(group, account)))
    verifying = (verified_until - account.step) / (step - account.step)
    repeated = max(0, min(step, account.best_step) - verified_until) / (step - account.step)
    shares = {
        bucket: share * (1 - repeated - verifying)
        for bucket, share in _step_shares(group.ranks, account.times).items()
    }
    if _follows_count(group, account) or any(rank.restored is not None for rank in group.ranks):
        shares[Bucket.REPEATED_STEPS] = repeated
    else:
        # Without run.restore, steps count from 1 again even if the script has loaded its own
        # checkpoint.
        shares[Bucket.UNMEASURED] = repeated
    shares[Bucket.VERIFICATION] = verifying
    account = _settle(account, at, now, shares)
    times = {rank.rank: rank.times for rank in group.ranks if rank.times}
    return _reach(replace(account, times=account.times | times), step)


def _last_verification_step(group: Group, account: TimeAccount) -> int:
    """Return the last step to book as verification, or 0.

    Every start pays for a slow first step, so that stays in its bucket. The step after the repeated
    ones is booked in its place.
    """
    if group.restore is None or account.generation != group.generation.number:
        return 0
    newest = group.restore.newest_step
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
        began_at = updates.first_step_at if updates else now
        account = _settle(account, began_at, now, {_gap(group, account, rank.generation): 1.0})
        account = replace(account, generation=rank.generation, step=later.after_step, times={})
    if updates is None:
        return _settle(account, now, now, {Bucket.UNMEASURED: 1.0})
    generation, settled = account.later_step
    if generation != rank.generation:
        settled = (later.resumed_step or 0) + 1
    reached = 0
    if later.resumed_step is not None:
        reached = max(later.starts.step_before or 0, later.starts.highest_lost_step)
    repeated = max(0, min(updates.step, reached) - settled) / max(1, updates.step - settled)
    shares = {Bucket.REPEATED_STEPS: repeated, Bucket.UNMEASURED: 1 - repeated}
    account = _settle(account, updates.step_at, now, shares)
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
    pairs = [
        (rank.times, settled.get(rank.rank, StepTimes(0, 0.0))) for rank in ranks if rank.times
    ]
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
    generation = group.generation.number
    has_launched = generation >= group.spec.first_generation
    if group.preparing and not has_launched and not group.spec.follows_failure:
        return Bucket.PREPARING
    is_interrupted = any(incident.generation >= generation for incident in _interruptions(group))
    if group.result.outcome is Outcome.LOST or is_interrupted:
        return Bucket.RECOVERY
    ranks = [rank for rank in group.ranks if rank.generation == generation]
    if not ranks or account.generation < generation:
        gap = _gap(group, account, generation)
        if ranks and not group.progress.reports_steps and group.progress.counted_step is None:
            return Bucket.UNMEASURED
        if gap is Bucket.STARTUP and any(rank.restored_at for rank in ranks):
            return Bucket.FIRST_STEP
        return gap
    if group.stage is not CoordinatorState.TRAINING:
        return Bucket.ENDING if group.stage in LAST_STAGES else Bucket.MOVING
    if group.later_stage:
        return Bucket.UNMEASURED
    for rank in ranks:
        if rank.phase in PHASES:
            return PHASES[rank.phase]
    if account.step < _last_verification_step(group, account):
        return Bucket.VERIFICATION
    if account.step >= account.best_step:
        return Bucket.PRODUCTIVE
    if group.progress.reports_steps or _follows_count(group, account):
        return Bucket.REPEATED_STEPS
    return Bucket.UNMEASURED
