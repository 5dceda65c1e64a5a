"""PURE: tells from rank reports whether a generation is training, or how long it has been silent.

Times are those of the events themselves, converted to the coordinator's clock, not those of the
reports.

In a script that reports no steps, KeepStep counts the optimizer's updates instead: its reports are
``counted``, and the job has a ``counted_step``.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import RankPhase
from workers.contract.agent_messages import AgentStatus
from workers.contract.messages import RankReport
from workers.policy.diagnosis.hang_proof import STOPPED, GroupSilence
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation, heartbeat_s

EXIT_S = 5.0  # a rank whose script raised an exception has this long to exit
QUIET_S = 1.0  # a script that has not called keepstep.start() by then reports no steps
# ``auto``: HANG_FACTOR times the longest harmless pause, at least HANG_S.
HANG_S = 600.0
HANG_FACTOR = 3.0
SUSPICIOUS_S = 8.0
SUSPICIOUS_STEPS = 3.0
ANNOUNCED = frozenset({RankPhase.COMPILE, RankPhase.EVAL, RankPhase.SAVE})
REPORT_DELAY_S = 0.5  # if a heartbeat is this late, the agent is silent, not its ranks


def mark_ended_if_raised(rank: RankReport, now: float) -> RankReport:
    """Mark the report as ended if the script raised an exception, but its process does not exit."""
    if rank.ended_at is None and rank.failed_at is not None and now - rank.failed_at > EXIT_S:
        return replace(rank, exit_code=1, ended_at=rank.failed_at)
    return rank


def follow_reporting(group: Group, ranks: Sequence[RankReport]) -> Group:
    """Update whether the script counts as one that reports its steps.

    Calling keepstep.start() is not proof. A trainer may call it at every start and then step down,
    which means that it trains as it would without KeepStep.
    """
    # A rank has reported if it has a step of its own, or has restored its state. The step counts
    # even after the rank has stepped down, because a short training may begin and end between two
    # reports.
    has_reported = any(
        (rank.step and not rank.counted) or (rank.reports_steps and rank.restored is not None)
        for rank in ranks
    )
    if not group.progress.reports_steps:
        has_called_start = any(rank.reports_steps for rank in ranks)
        if has_reported or (has_called_start and not group.protection.has_stepped_down):
            return _begin_reporting(group)
        return group
    # So far, the script counts as one that reports. That is withdrawn only if all ranks have
    # stepped down, and the job has never had a step or a restored state.
    has_state = (
        has_reported
        or group.progress.best_step is not None
        or bool(group.restore and group.restore.step)
    )
    if not has_state and all(rank.has_stepped_down for rank in ranks):
        return group.with_progress(reports_steps=False)
    return group


def _begin_reporting(group: Group) -> Group:
    """Record that the script has called keepstep.start().

    Its steps count from 1, whatever its optimizers did before.
    """
    account = group.time_account
    # If the time account has a best step and the job has none, the account has booked only counted
    # updates. Reset its steps, and move its generation back, so that it books this start again.
    if account.best_step and group.progress.best_step is None:
        account = replace(
            account,
            generation=min(account.generation, group.generation.number - 1),
            step=0,
            best_step=0,
        )
    return replace(group, time_account=account).with_progress(reports_steps=True, counted_step=None)


def find_training_start(group: Group, ranks: tuple[RankReport, ...], now: float) -> float | None:
    """Return the Unix time from which the generation counts as training. None: not known yet.

    Usually that is when the last rank made its first new step. For a script that reports no steps,
    it is a time after the launch, which may be in the future.
    """
    if len(ranks) < group.spec.world_size:
        return None
    new_step_times = [rank.new_step_at for rank in ranks if rank.new_step_at is not None]
    if len(new_step_times) == len(ranks):
        return max(new_step_times)
    if group.runs_later_stage:  # it makes no steps that we could wait for
        return now
    # The script reports steps, so wait until each rank has a new one.
    if group.expects_steps or any(rank.reports_steps for rank in ranks):
        return None
    launched_at = max(rank.started_at or now for rank in ranks)
    start_s = group.spec.timeouts.start_s
    # No steps will come. If earlier starts have shown optimizer updates, wait up to ``start_s`` for
    # those. Don't wait if a node is draining, because the job moves only once it counts as
    # training.
    is_draining = any(node.index in group.membership.draining for node in group.spec.nodes)
    if group.progress.counted_step is not None and not is_draining:
        return launched_at + start_s
    # At a first start, give the script QUIET_S to call keepstep.start().
    return launched_at if group.recovery is not None else launched_at + QUIET_S


def report_nonfinite(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Record an event for each metric that became NaN or infinite, once per generation."""
    for rank in ranks:
        for name, step in rank.nonfinite:
            if name not in group.generation.nonfinite_metrics:
                text = f"metric {name} on rank {rank.rank} became NaN or infinite at step {step}"
                # A script that never calls ``run.restore`` has no snapshots.
                if not rank.restored_at and not group.spec.restart.stop_on_nan:
                    text += (
                        ". Without snapshots, KeepStep cannot check the weights. "
                        "Set restart.stop_on_nan to end such a job"
                    )
                group = group.with_generation(
                    nonfinite_metrics=(*group.generation.nonfinite_metrics, name)
                )
                group = group.with_event(now, Reason.NON_FINITE, text, rank.rank)
    return group


def measure_silence(
    group: Group, observation: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> GroupSilence | None:
    """Return how long the current generation has shown no sign of life, and the limit.

    None if there is nothing to watch. Agents measure ages, so clocks of different nodes are never
    compared. With ``hang_s: auto``, the limit counts from the last sign of progress.
    """
    running = {rank.rank: rank for rank in ranks if rank.ended_at is None}
    if not running:
        return None
    if expects_no_steps(group, ranks):
        return _measure_unreported_silence(group, observation, running, now)
    has_auto_limit = group.spec.timeouts.hang_s == "auto"
    # After its trainer, a script without KeepStep's calls cannot announce its remaining work.
    if has_auto_limit and any(rank.has_left_trainer for rank in running.values()):
        return _measure_unreported_silence(group, observation, running, now)
    silent_s = _measure_age_s(
        group, observation, running, now, lambda status: status.seconds_since_report
    )
    idle_s = silent_s
    # With the automatic limit, batches and output count as progress too. The ``|`` merges two dicts
    # by rank, so a rank's age of progress replaces the age of its last step.
    if has_auto_limit:
        idle_s = _measure_age_s(
            group,
            observation,
            running,
            now,
            lambda status: status.seconds_since_report | status.seconds_since_progress,
        )
    # The rank with the most generous limit decides.
    limit_s, setting = max(_choose_silence_limit(group, rank) for rank in running.values())
    # Batches or output went on for this long after the last step. The limit counts from then.
    progress_s = max(0.0, silent_s - idle_s)
    return GroupSilence(silent_s, now - silent_s, limit_s, setting, progress_s=progress_s)


def expects_no_steps(group: Group, ranks: tuple[RankReport, ...]) -> bool:
    """Return whether no rank reports steps, and none is expected to by now.

    Earlier steps raise no expectation if only a trainer's callback has reported them
    (``is_unasked``). A script without KeepStep's calls may take any time to reach its trainer.
    """
    if any(rank.reports_steps for rank in ranks):
        return False
    return group.protection.is_unasked or not group.expects_steps


def _measure_unreported_silence(
    group: Group, observation: GroupObservation, running: dict[int, RankReport], now: float
) -> GroupSilence | None:
    """Return the silence of a script that reports no steps now, or None if nothing shows it.

    Only the time without output and CPU use has a limit, if the job sets ``silence_s``. The time
    since the last step has none, because such a script cannot announce an evaluation.

    It returns the inactivity if that is over its limit, or if the script never had steps. Otherwise
    it returns the time since the last step, so that the caller still looks for proof of a hang.
    """
    inactivity = None
    limit_s = group.spec.timeouts.silence_s
    if limit_s:
        quiet_s = _measure_age_s(
            group, observation, running, now, lambda status: status.seconds_since_activity
        )
        inactivity = GroupSilence(
            quiet_s, now - quiet_s, limit_s, "timeouts.silence_s", is_about_steps=False
        )
    has_steps = group.progress.counted_step is not None or group.progress.reports_steps
    if not has_steps or (inactivity and inactivity.is_over_limit):
        return inactivity
    silent_s = _measure_age_s(
        group, observation, running, now, lambda status: status.seconds_since_report
    )
    return GroupSilence(silent_s, now - silent_s, math.inf, "timeouts.silence_s")


def _measure_age_s(
    group: Group,
    observation: GroupObservation,
    running: dict[int, RankReport],
    now: float,
    ages_of: Callable[[AgentStatus], dict[int, float]],
) -> float:
    """Return the seconds since any of the ``running`` ranks last gave a certain sign of life.

    ``ages_of`` picks these seconds, by rank, from an agent's status. The age of the status is
    added, but only up to a limit, because beyond that it is the agent that is silent.
    """
    max_report_age_s = heartbeat_s(len(observation.agents)) + REPORT_DELAY_S
    age_by_rank = {}
    for agent in observation.agents:
        if agent.status is None or agent.status.generation != group.generation.number:
            continue
        report_age_s = min(max(0.0, now - (agent.heard_at or now)), max_report_age_s)
        for rank, age in ages_of(agent.status).items():
            if rank in running:
                age_by_rank[rank] = age + report_age_s
    ages_of_stopped = [
        age for rank, age in age_by_rank.items() if running[rank].os_state == STOPPED
    ]
    # The signs of other ranks do not excuse a process that a signal has stopped.
    return max([min(age_by_rank.values(), default=0.0), *ages_of_stopped])


def stack_check_delay_s(group: Group, ranks: tuple[RankReport, ...]) -> float:
    """Return the seconds without a step after which the ranks' stacks are checked for a deadlock.

    With ``auto``, that is a few steps of the slowest rank, but at least SUSPICIOUS_S.
    """
    if group.spec.timeouts.deadlock_s != "auto":
        return group.spec.timeouts.deadlock_s
    step_s = max(
        (report.step_seconds for report in ranks if report.step_seconds is not None), default=0.0
    )
    return max(SUSPICIOUS_S, SUSPICIOUS_STEPS * step_s)


def can_unstage(group: Group, ranks: tuple[RankReport, ...]) -> bool:
    """Return whether no rank needs the staged checkpoint any more."""
    if len(ranks) != group.spec.world_size:
        return False
    return all(rank.restored_at or rank.first_step_at or rank.ended_at for rank in ranks)


def _choose_silence_limit(group: Group, rank: RankReport) -> tuple[float, str]:
    """Return the seconds that a rank may go without a step in its phase, and the setting's name."""
    start_limit = (group.spec.timeouts.start_s, "timeouts.start_s")
    # The first step compiles and warms up.
    if rank.step is None or rank.phase in (RankPhase.START, RankPhase.RESTORE):
        return start_limit
    hang_s = group.spec.timeouts.hang_s
    auto_s = max(HANG_S, HANG_FACTOR * group.progress.longest_pause)
    step_limit = (auto_s if hang_s == "auto" else hang_s, "timeouts.hang_s")
    # A compilation, an evaluation or a save that the script has announced gets the longer one.
    return max(start_limit, step_limit) if rank.phase in ANNOUNCED else step_limit
