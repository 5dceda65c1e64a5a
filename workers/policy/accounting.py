"""PURE: puts every second of an attempt into one bucket.

    preparing | start-up | first step | steps | recovery or move | repeated steps | steps | ending

To settle time is to add it to its buckets for good. That happens only once we know what it was
spent on: a silence may end in a step or in a failure. The account is settled up to its ``until``.
Each entry begins where the last one ended, so the buckets add up by construction.

In the account, ``generation`` is the newest one whose start is settled, ``step`` its last settled
step, and ``best_step`` the highest step so far, up to which steps count as repeated. A later stage
is a training without snapshots that follows one with them. A rank has stepped down if it trains as
it would without KeepStep.
"""

from dataclasses import replace

from keepstep.protocol.report import RankPhase, StepTimes
from workers.contract.messages import Bucket, Outcome, RankReport, Timesheet
from workers.policy.model.group import Group
from workers.policy.model.group_state import TimeAccount
from workers.policy.model.states import Ended, Launching, Pausing, Saving, Terminating, Training

BUCKET_BY_PHASE = {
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
    if group.ranks:
        first_rank = group.ranks[0]
        # The start of this generation is not settled yet.
        if first_rank.generation > account.generation:
            account = _book_start(group, account, now)
        if first_rank.generation == account.generation:  # its start is settled, maybe just now
            account = _book_training(group, account, now)
        if group.is_training and group.runs_later_stage:
            account = _book_later_stage(group, account, now)
    if isinstance(group.state, Ended):
        account = replace(_settle_pending(group, account, now), closed=True)
    if account is group.time_account:
        return group
    return replace(group, time_account=_add_drill_time(group, account))


def _book_training(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle a generation's finished steps, and the pauses that no step will report."""
    account = _book_steps(group, account, now)
    is_ending = isinstance(group.state, Pausing | Terminating) and group.end_request is not None
    # After SIGTERM, no step may follow that would report the time of an evaluation.
    if is_ending and any(rank.phase is RankPhase.EVAL for rank in group.ranks):
        account = _settle(account, group.state.since, now, {Bucket.BETWEEN_STEPS: 1.0})
    return account


def _add_drill_time(group: Group, account: TimeAccount) -> TimeAccount:
    """Add the newly lost time to ``drill_s`` if the failure that has caused it was a drill.

    ``account`` is the new one, and ``group`` still has the previous one.

    A drill is a fault that was injected on purpose. The time is attributed to the newest incident
    up to ``account.until``.
    """
    lost_buckets = (Bucket.RECOVERY, Bucket.REPEATED_STEPS)
    lost_s = sum(
        account.seconds.get(bucket, 0.0) - group.time_account.seconds.get(bucket, 0.0)
        for bucket in lost_buckets
    )
    if not lost_s:
        return account
    settled_incidents = [
        incident for incident in group.history.incidents if incident.at <= account.until
    ]
    last_incident = max(settled_incidents, key=lambda incident: incident.at, default=None)
    if last_incident and last_incident.drill:
        return replace(account, drill_s=account.drill_s + lost_s)
    return account


def set_preparing(group: Group, preparing: str, now: float) -> Group:
    """Record the long work that a node does before it can get ready. An empty text means none.

    Before the first ranks, that work has its own bucket, so the time is settled when it begins or
    ends. Later it is part of a recovery or a move.
    """
    begins_or_ends = bool(preparing) != bool(group.preparing)
    if begins_or_ends and not group.has_launched and not group.time_account.closed:
        group = replace(group, time_account=_settle_pending(group, group.time_account, now))
    return group if preparing == group.preparing else replace(group, preparing=preparing)


def build_timesheet(group: Group, now: float) -> Timesheet:
    """Return where the group's time went until ``now``."""
    account = group.time_account
    pending_s = 0.0 if account.closed else max(0.0, now - account.until)
    return Timesheet(
        account.seconds,
        _guess_pending_bucket(group, account),
        pending_s,
        account.new_steps,
        account.drill_s,
    )


def _settle(
    account: TimeAccount, until: float, now: float, shares: dict[Bucket, float]
) -> TimeAccount:
    """Settle the time from ``account.until`` to ``until``, split by ``shares`` that add up to 1.

    ``until`` comes from a node's clock, which may be ahead, so it is capped at ``now``.
    """
    length_s = min(until, now) - account.until
    if length_s <= 0:
        return account
    new_totals = {
        bucket: account.seconds.get(bucket, 0.0) + length_s * share
        for bucket, share in shares.items()
        if share > 0
    }
    return replace(account, until=account.until + length_s, seconds=account.seconds | new_totals)


def _settle_pending(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle all time up to ``now`` in its most likely bucket."""
    return _settle(account, now, now, {_guess_pending_bucket(group, account): 1.0})


def _classify_gap(group: Group, account: TimeAccount, generation: int) -> Bucket:
    """Return the bucket for the time between the last generation that worked and ``generation``.

    After a failure, that is a recovery. Without one, it is a planned move or the attempt's start.
    """
    incidents = group.history.incidents
    if any(account.generation <= incident.generation < generation for incident in incidents):
        return Bucket.RECOVERY
    has_attempt_worked = account.generation >= group.spec.first_generation
    if has_attempt_worked:
        return Bucket.MOVING
    return Bucket.RECOVERY if group.spec.follows_failure else Bucket.STARTUP


def _book_start(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle a new generation's time up to the end of its first step.

    The first step is slow. If a failure or a move has made it necessary, it counts toward that.
    """
    ranks = group.ranks
    generation = group.ranks[0].generation
    # The gap is the time in which no generation worked: a start-up, a recovery or a move.
    gap_bucket = _classify_gap(group, account, generation)
    stepped = [rank for rank in ranks if rank.first_step_at]
    first_to_step = min(stepped, key=lambda rank: rank.first_step_at or now, default=None)
    # The gap ends when the first rank to finish a step was ready to train. If no rank has finished
    # one, it ends when the last rank was ready.
    deciding_ranks = (first_to_step,) if first_to_step else ranks
    ready_at = max(rank.restored_at or rank.started_at or 0.0 for rank in deciding_ranks)
    account = _settle(account, ready_at, now, {gap_bucket: 1.0})
    if first_to_step is None:
        return _book_unmeasured(group, account, now)
    bucket = Bucket.FIRST_STEP if gap_bucket is Bucket.STARTUP else gap_bucket
    account = _settle(account, first_to_step.first_step_at or now, now, {bucket: 1.0})
    # KeepStep has restored this step, or the script has loaded it from its own checkpoint.
    restored_step = first_to_step.restored or first_to_step.loaded_step or 0
    best_step = max(account.best_step, restored_step)
    # The new ranks count their step times from zero, so forget the totals of the previous ones.
    account = replace(account, generation=generation, best_step=best_step, times={})
    return _advance_to_step(account, restored_step + 1)


def _book_unmeasured(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle the run time of a generation that has ended without a step, as unmeasured.

    That is for scripts that show no steps at all. Nothing is settled while the generation runs,
    because a step may still come.
    """
    ranks = group.ranks
    generation = group.ranks[0].generation
    has_ranks = isinstance(group.state, Launching | Training | Pausing | Terminating)
    if has_ranks and generation == group.generation.number:
        return account
    # If the script is known to report steps, a generation without any may be a failed start. We
    # assume so if the job has made steps before, or if a rank has restored its state and then not
    # succeeded. Leave that time unsettled, so that it counts toward the next generation's start.
    was_cut_short = any(rank.exit_code != 0 and rank.restored_at is not None for rank in ranks)
    if group.progress.reports_steps and (account.best_step or was_cut_short):
        return account
    # The generation has worked until its failure, or else until its last rank ended.
    incidents = [
        incident for incident in group.history.incidents if incident.generation == generation
    ]
    ended_at = incidents[0].at if incidents else max(rank.ended_at or now for rank in ranks)
    return replace(_settle(account, ended_at, now, {Bucket.UNMEASURED: 1.0}), generation=generation)


def _find_finished_step(group: Group, now: float) -> tuple[int, float]:
    """Return the newest finished step, and when it ended; (0, now) if there is none.

    While the group trains, a step is finished only when all running ranks have reported it. Once
    the group stops training or no rank runs, the newest step of any rank counts.
    """
    steps_of_all = []
    steps_of_running = []
    for rank in group.ranks:
        if rank.step and rank.step_at:
            steps_of_all.append((rank.step, rank.step_at))
            if rank.ended_at is None:
                steps_of_running.append((rank.step, rank.step_at))
    if steps_of_running and group.is_training:
        return min(steps_of_running)
    return max(steps_of_all, default=(0, now))


def _book_steps(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle the steps that the ranks have finished since ``account.step``.

    They may be repeated or new. Each kind gets a share of the time by its number of steps.

    Only the time of the new steps is split further, into computing, communication and so on.
    """
    step, finished_at = _find_finished_step(group, now)
    if step <= account.step:
        return account
    step_count = step - account.step
    repeated_share = max(0, min(step, account.best_step) - account.step) / step_count
    new_share = 1 - repeated_share
    shares = {
        bucket: share * new_share
        for bucket, share in _split_step_time(group.ranks, account.times).items()
    }
    # A step number that comes up again proves a repetition only if the numbering goes on across
    # restarts, as it does after run.restore.
    if any(rank.restored is not None for rank in group.ranks):
        shares[Bucket.REPEATED_STEPS] = repeated_share
    else:
        # Without run.restore, steps count from 1 again even if the script has loaded its own
        # checkpoint. So we cannot tell whether they are repeated.
        shares[Bucket.UNMEASURED] = repeated_share
    account = _settle(account, finished_at, now, shares)
    # Remember the ranks' running totals, so that the next call splits only the time since now.
    times = {rank.rank: rank.times for rank in group.ranks if rank.times}
    return _advance_to_step(replace(account, times=account.times | times), step)


def _book_later_stage(group: Group, account: TimeAccount, now: float) -> TimeAccount:
    """Settle the time of a later stage at once, because no report will explain it."""
    generation = group.generation.number
    # The generation has begun with this training, so the time of its restart is not settled yet.
    if account.generation < generation:
        account = _settle(account, now, now, {_classify_gap(group, account, generation): 1.0})
        account = replace(account, generation=generation, step=account.best_step, times={})
    return _settle(account, now, now, {Bucket.UNMEASURED: 1.0})


def _advance_to_step(account: TimeAccount, step: int) -> TimeAccount:
    """Record that the time up to ``step`` is settled, and count the steps that are new."""
    best_step = max(account.best_step, step)
    return replace(
        account,
        step=step,
        best_step=best_step,
        new_steps=account.new_steps + best_step - account.best_step,
    )


def _split_step_time(
    ranks: tuple[RankReport, ...], settled: dict[int, StepTimes]
) -> dict[Bucket, float]:
    """Return how the ranks have spent their unsettled step time, as shares that add up to 1.

    A rank's ``times`` are running totals. ``settled`` has the totals that are already in the
    account, by rank.
    """
    totals = [
        (rank.times, settled.get(rank.rank, StepTimes(0, 0.0))) for rank in ranks if rank.times
    ]
    # Leave out the ranks that have reported no new time.
    totals = [(new, old) for new, old in totals if new.seconds > old.seconds]
    if not totals:
        return {Bucket.PRODUCTIVE: 1.0}
    elapsed_s = [new.seconds - old.seconds for new, old in totals]

    def list_seconds(field: str) -> list[float]:
        return [(getattr(new, field) or 0.0) - (getattr(old, field) or 0.0) for new, old in totals]

    def mean_share(field: str) -> float:
        return sum(list_seconds(field)) / sum(elapsed_s)

    # A claim is the share of the time that a bucket should get. If one rank stalls (it compiles,
    # saves or works between steps), all others wait. So the longest stall decides the claim.
    claims = {bucket: max(list_seconds(field)) / max(elapsed_s) for field, bucket in STALLS.items()}
    # The waiting ranks have measured that wait as communication. Don't count it twice.
    waited_for_stalls = sum(claims.values()) - sum(map(mean_share, STALLS))
    claims[Bucket.DATA_WAIT] = mean_share("data_wait")
    claims[Bucket.COMMUNICATION] = mean_share("communication") - max(0.0, waited_for_stalls)
    claims[Bucket.PRODUCTIVE] = 1.0
    # Each claim gets at most what the earlier ones have left, so the last one gets the rest.
    shares: dict[Bucket, float] = {}
    for bucket, claim in claims.items():
        shares[bucket] = max(0.0, min(claim, 1.0 - sum(shares.values())))
    return shares


def _guess_pending_bucket(group: Group, account: TimeAccount) -> Bucket:
    """Return the most likely bucket of the time that is not settled yet.

    The cases are, in this order: before the first launch, after a failure, before the generation's
    first step, while its ranks are being stopped, and while they train.
    """
    generation = group.generation.number
    if group.preparing and not group.has_launched and not group.spec.follows_failure:
        return Bucket.PREPARING
    is_interrupted = any(incident.generation >= generation for incident in group.history.incidents)
    if is_interrupted or (group.ending and group.ending.outcome is Outcome.LOST):
        return Bucket.RECOVERY
    ranks = [rank for rank in group.ranks if rank.generation == generation]
    if not ranks or account.generation < generation:  # this generation has made no step yet
        gap_bucket = _classify_gap(group, account, generation)
        # ``counted_step`` counts the optimizer's updates in a script that reports no steps.
        shows_steps = group.progress.reports_steps or group.progress.counted_step is not None
        if ranks and not shows_steps:
            return Bucket.UNMEASURED
        if gap_bucket is Bucket.STARTUP and any(rank.restored_at for rank in ranks):
            return Bucket.FIRST_STEP
        return gap_bucket
    if not group.is_training:
        is_ending = group.ending or isinstance(group.state, Pausing | Terminating | Saving)
        return Bucket.ENDING if is_ending else Bucket.MOVING
    if group.runs_later_stage:
        return Bucket.UNMEASURED
    for rank in ranks:
        # The script has announced what it does, such as an evaluation.
        if rank.phase in BUCKET_BY_PHASE:
            return BUCKET_BY_PHASE[rank.phase]
    if account.step >= account.best_step:
        return Bucket.PRODUCTIVE
    # The step is below the best one. That proves a repetition only if the steps keep their numbers
    # across a restart, instead of counting from 1 again.
    if group.progress.reports_steps:
        return Bucket.REPEATED_STEPS
    return Bucket.UNMEASURED
