"""PURE: tells from rank reports whether a generation is training, or how long it has been silent.

Times are those of the events themselves, converted to the coordinator's clock, not those of the
reports.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

from keepstep.protocol.protection import LATER_LOOP
from keepstep.protocol.report import RankPhase
from keepstep.reasons import Reason
from workers.contract.agent_messages import AgentStatus
from workers.contract.messages import RankReport
from workers.policy.diagnosis.hang_proof import STOPPED, GroupSilence
from workers.policy.heartbeats import heartbeat_s
from workers.policy.model.group import Group
from workers.policy.model.observation import GroupObservation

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


def training_since(group: Group, ranks: tuple[RankReport, ...], now: float) -> float | None:
    """Return when the generation made its first new step.

    Without reported steps, return a time shortly after its launch.
    """
    if len(ranks) < group.spec.world_size:
        return None
    new_steps = [r.new_step_at for r in ranks]
    if all(t is not None for t in new_steps):
        return max(t for t in new_steps if t is not None)
    if group.later_stage and ranks[0].updates:
        return ranks[0].updates.first_step_at
    if group.expects_steps or any(r.reports_steps for r in ranks):
        return None
    # The restored state belongs to a stage after that loop.
    if any(r.protection == LATER_LOOP and r.restored is None for r in ranks):
        return None
    launched = max(r.started_at or now for r in ranks)
    is_draining = any(node.index in group.membership.draining for node in group.spec.nodes)
    later = group.protection.later_stage
    if later and later.step is not None and not is_draining:
        # Its first update shows what was lost.
        return max(r.phase_at or launched for r in ranks) + group.spec.timeouts.start_s
    if group.progress.counted_step is not None and not is_draining:
        # The script may have no steps left.
        return None if all(r.counted for r in ranks) else launched + group.spec.timeouts.start_s
    return launched if group.recovery is not None else launched + QUIET_S


def report_nonfinite(group: Group, ranks: tuple[RankReport, ...], now: float) -> Group:
    """Record an event for each metric that became NaN or infinite, once per generation."""
    for rank in ranks:
        for name, step in rank.nonfinite:
            if name not in group.generation.nonfinite:
                text = f"metric {name} on rank {rank.rank} became NaN or infinite at step {step}"
                if not rank.restored_at and not group.spec.restart.stop_on_nan:
                    text += (
                        ". Without snapshots, KeepStep cannot check the weights. "
                        "Set restart.stop_on_nan to end such a job"
                    )
                group = group.with_generation(nonfinite=(*group.generation.nonfinite, name))
                group = group.with_event(now, Reason.NON_FINITE, text, rank.rank)
    return group


def measure_silence(
    group: Group, seen: GroupObservation, ranks: tuple[RankReport, ...], now: float
) -> GroupSilence | None:
    """Return how long the current generation has shown no sign of life, and the limit.

    None if there is nothing to watch. Agents measure ages, so clocks of different nodes are never
    compared. With ``hang_s: auto``, the limit counts from the last sign of progress.
    """
    alive = {r.rank: r for r in ranks if r.ended_at is None}
    if not alive:
        return None
    if is_unattached(group, ranks):
        return _unreported_silence(group, seen, alive, now)
    if group.spec.timeouts.hang_s == "auto" and any(r.has_left_trainer for r in alive.values()):
        return _unreported_silence(group, seen, alive, now)
    age = _age(group, seen, alive, now, lambda status: status.silent)
    idle = age
    if group.spec.timeouts.hang_s == "auto":
        idle = _age(group, seen, alive, now, lambda status: status.silent | status.idle)
    limit, name = max(_limit(group, r) for r in alive.values())
    return GroupSilence(age, now - age, limit, name, progress_s=max(0.0, age - idle))


def is_unattached(group: Group, ranks: tuple[RankReport, ...]) -> bool:
    """Return whether no rank reports steps or has to.

    A script without KeepStep's calls may take any time to reach its trainer.
    """
    if any(rank.reports_steps for rank in ranks):
        return False
    return group.protection.is_unasked or not group.expects_steps


def _unreported_silence(
    group: Group, seen: GroupObservation, alive: dict[int, RankReport], now: float
) -> GroupSilence | None:
    """Watch a script that reports no steps.

    It cannot announce an evaluation, so the time between counted steps has no limit.
    """
    quiet = None
    limit = group.spec.timeouts.silence_s
    if limit:
        age = _age(group, seen, alive, now, lambda status: status.quiet)
        quiet = GroupSilence(age, now - age, limit, "timeouts.silence_s", steps=False)
    has_steps = group.progress.counted_step is not None or group.progress.reports_steps
    if not has_steps or (quiet and quiet.over):
        return quiet
    age = _age(group, seen, alive, now, lambda status: status.silent)
    return GroupSilence(age, now - age, math.inf, "timeouts.silence_s")


def _age(
    group: Group,
    seen: GroupObservation,
    alive: dict[int, RankReport],
    now: float,
    ages_of: Callable[[AgentStatus], dict[int, float]],
) -> float:
    """Return the youngest age that the agents report, in seconds."""
    oldest_s = heartbeat_s(len(seen.agents)) + REPORT_DELAY_S
    ages = {}
    for agent in seen.agents:
        if agent.status is None or agent.status.generation != group.generation.number:
            continue
        report_age = min(max(0.0, now - (agent.heard_at or now)), oldest_s)
        for rank, age in ages_of(agent.status).items():
            if rank in alive:
                ages[rank] = age + report_age
    stopped = [age for rank, age in ages.items() if alive[rank].os_state == STOPPED]
    # Other ranks do not excuse a stopped process.
    return max([min(ages.values(), default=0.0), *stopped])


def stack_check_delay_s(group: Group, ranks: tuple[RankReport, ...]) -> float:
    """Return the seconds without a step after which stacks are checked."""
    if group.spec.timeouts.deadlock_s != "auto":
        return group.spec.timeouts.deadlock_s
    usual = max((r.step_seconds for r in ranks if r.step_seconds is not None), default=0.0)
    return max(SUSPICIOUS_S, SUSPICIOUS_STEPS * usual)


def can_unstage(group: Group, ranks: tuple[RankReport, ...]) -> bool:
    """Return whether no rank needs the staged checkpoint any more."""
    if len(ranks) != group.spec.world_size:
        return False
    return all(rank.restored_at or rank.first_step_at or rank.ended_at for rank in ranks)


def _limit(group: Group, rank: RankReport) -> tuple[float, str]:
    """Return the seconds that a rank may go without a step in its phase, and the setting's name."""
    start = (group.spec.timeouts.start_s, "timeouts.start_s")
    # The first step compiles and warms up.
    if rank.step is None or rank.phase in (RankPhase.START, RankPhase.RESTORE):
        return start
    hang_s = group.spec.timeouts.hang_s
    auto_s = max(HANG_S, HANG_FACTOR * group.progress.longest_pause)
    between_steps = (auto_s if hang_s == "auto" else hang_s, "timeouts.hang_s")
    return max(start, between_steps) if rank.phase in ANNOUNCED else between_steps
