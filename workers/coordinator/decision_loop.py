"""PURE: the coordinator without Ray, tasks and clocks.

It takes over, decides, says what to save and who gets an order, and reports. The state grows with
the nodes, so only a few agents keep it. All others learn its stamp with each order that follows
from it. So a successor notices if the keepers of the newest state are gone.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from keepstep.protocol.report import Source
from keepstep.reasons import EventReason, Reason
from workers.contract.group_spec import GroupSpec, RestartPolicy
from workers.contract.messages import (
    STATE_LOST,
    TERM_NUMBERS,
    Grant,
    GroupPhase,
    GroupReport,
    Outcome,
    RankReport,
    StaleServer,
)
from workers.policy.accounting import build_timesheet
from workers.policy.checkpoints.schedule import sum_save_progress
from workers.policy.diagnosis.counted_steps import job_step, resumed_step
from workers.policy.membership.active_nodes import build_node_report
from workers.policy.model.actions import (
    AllowRestore,
    ChangeActiveNodes,
    CoordinatorAction,
    LaunchGeneration,
    RestartRank,
    StopRanks,
)
from workers.policy.model.group import Group, GroupDecision, new_group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import AgentObservation, GroupObservation, list_rank_reports
from workers.policy.model.saved_group import FollowResponse, SavedGroup
from workers.policy.recovery.node_shutdowns import have_all_ranks_ended
from workers.policy.restart import decide_group
from workers.policy.snapshots.copy_holders import correct_safe_steps

KEEPERS = 8
RANKS_PER_SECOND = 256  # in reports to the server, on average
TIME_ACCOUNT_S = 60.0  # between saves, if only steps and account change
# To find all agents of a group that has run; without a coordinator, agents end themselves.
TAKE_OVER_S = 10.0
FIND_S = 60.0  # the same for a new group, or while an agent may know a newer state

# The state is saved before these orders, or with them.
FollowsState = StopRanks | LaunchGeneration | AllowRestore | ChangeActiveNodes | RestartRank


def _find_newest_state(
    answers: Collection[FollowResponse], keepers: int
) -> tuple[SavedGroup | None, bool]:
    """Return the newest state, and whether an order may have followed from a newer one."""
    states = (answer.state for answer in answers if answer.state is not None)
    kept = max(states, key=lambda state: state.stamp, default=None)
    # A spare gets no stamps, so it cannot tell whether it is still a keeper.
    if kept and len(kept.group.members) > keepers:
        witnesses = {answer.status.index for answer in answers if answer.stamp > (0, 0)}
        if witnesses.isdisjoint(kept.group.spec.active_indexes):
            return kept, True
    kept_stamp = kept.stamp if kept else (0, 0)
    return kept, any(answer.stamp > kept_stamp for answer in answers)


def takeover_timeout_s(
    found: Collection[FollowResponse],
    missing: Collection[int],
    ending: bool,
    keepers: int = KEEPERS,
) -> float:
    """Return how many seconds a takeover waits for the ``missing`` agents."""
    kept, outdated = _find_newest_state(found, keepers)
    if ending:
        return TAKE_OVER_S
    if kept is None or outdated:
        return FIND_S
    # A silent node that was not active may have replaced an active one, and know a newer state.
    all_were_active = set(missing) <= set(kept.group.spec.active_indexes)
    return TAKE_OVER_S if all_were_active else FIND_S


def _with_progress_of(saved: Group, group: Group) -> Group:
    """Return the group with the saved values of what changes too often to save each change."""
    later = group.protection.later_stage
    saved_later = saved.protection.later_stage
    if later and saved_later:
        group = group.with_protection(later_stage=replace(later, step=saved_later.step))
    progress = replace(saved.progress, reports_steps=group.progress.reports_steps)
    return replace(group, time_account=saved.time_account, progress=progress)


def _strip_for_saving(group: Group) -> Group:
    """Return the group without what a successor can ask the agents for."""
    return replace(group, ranks=(), serving=(), time_account=replace(group.time_account, times={}))


class CoordinatorCore:
    """Holds a group's state, decides its next step, and tracks what must be saved.

    ``term``: 0 until it has taken over.
    ``sequence`` counts the states to save, ``version`` all changes.
    """

    def __init__(self, spec: GroupSpec, fence: int, now: float, keepers: int = KEEPERS) -> None:
        self.group = replace(new_group(spec, now), fence=fence)
        self.term = 0
        self.sequence = 0
        self.version = 1
        self.end_request: EndRequest | None = None
        self.grant: Grant | None = None
        # Not saved, so that the server sends the secrets to each successor.
        self.revision = spec.revision
        self.keepers: dict[int, str | None] = {}  # index -> incarnation
        self._fence = fence
        self._most_keepers = keepers
        self._saved: Group | None = None
        self._takeover_generation: int | None = None
        self._ranks_reported: tuple[tuple[GroupPhase, int] | None, float] = None, now

    def take_over(self, found: Collection[FollowResponse], now: float) -> float:
        """Continue from the newest state, with a higher term.

        Return the time to which the clock must advance: deadlines in that state
        use the clock of the previous coordinator.
        """
        kept, outdated = _find_newest_state(found, self._most_keepers)
        self._takeover_generation = kept.group.generation.number if kept else None
        known_term = max((max(answer.term, answer.stamp[0]) for answer in found), default=0)
        # The clock keeps terms growing even if no agent remembers them.
        self.term = max(known_term + 1, int(now))
        group = kept.group if kept else self.group
        group = group.with_log(next_seq=self.term * TERM_NUMBERS)
        now = max(now, kept.at) if kept else now
        if outdated and group.result.outcome is None:
            newest = max(group.generation.number, *(answer.status.generation for answer in found))
            group = group.with_generation(number=newest).with_result(is_outdated=True)
            group = group.close(now, Outcome.LOST, Reason.NODE_LOST, STATE_LOST)
        elif kept is not None:
            group = group.with_event(
                now, EventReason.COMPONENT_RESTARTED, "a new coordinator took over"
            )
        self.group = group
        return now

    def decide(self, seen: GroupObservation, now: float) -> tuple[GroupDecision, bool]:
        """Return the decision, and whether its state must be saved."""
        before = self.group
        decision = decide_group(
            before, replace(seen, end=self.end_request, grant=self.grant, fence=self._fence), now
        )
        self.group = decision.group
        if self.group != before:
            self.version += 1
        keepers = self._choose_keepers((*seen.agents, *seen.others))
        if keepers == self.keepers and self._is_saved(self.group):
            return decision, False
        self._saved = _strip_for_saving(self.group)
        self.keepers = keepers
        self.sequence += 1
        return decision, True

    def _is_saved(self, group: Group) -> bool:
        """Return whether the saved state lacks at most the recent progress."""
        saved = self._saved
        if saved is None:
            return False
        if group.time_account.until // TIME_ACCOUNT_S != saved.time_account.until // TIME_ACCOUNT_S:
            return False
        return _with_progress_of(saved, _strip_for_saving(group)) == saved

    def _choose_keepers(self, agents: tuple[AgentObservation, ...]) -> dict[int, str | None]:
        """Take a responding agent from each stretch of members, so keepers rarely share a rack."""
        responding = {
            agent.index: agent.status.incarnation
            for agent in agents
            if agent.status and agent.missing_since is None and not agent.node_lost
        }
        members = [place.index for place in self.group.members]
        count = min(self._most_keepers, len(members))
        keepers = {}
        for number in range(count):
            start = number * len(members) // count
            end = (number + 1) * len(members) // count
            candidates = (index for index in members[start:end] if index in responding)
            keeper = next(candidates, members[start])
            keepers[keeper] = responding.get(keeper)
        return keepers

    def saved(self, now: float) -> SavedGroup:
        return SavedGroup(self.term, self.sequence, _strip_for_saving(self.group), now)

    def recipients(self, action: CoordinatorAction) -> tuple[int, ...]:
        """Return the nodes whose agents carry out an action."""
        spec = self.group.spec
        if isinstance(action, RestartRank):
            return (spec.active_indexes[action.rank // spec.resources.processes_per_node],)
        if isinstance(action, ChangeActiveNodes):
            return tuple(
                place.index
                for place in self.group.members
                if place not in self.group.membership.bystanders
            )
        return spec.active_indexes

    def carries_state(self, recipients: Collection[int]) -> bool:
        """Return whether the state travels with an order.

        If not, a keeper must have it first, and the order carries only its stamp.
        """
        return all(index in self.keepers for index in recipients)

    # for the server

    def follow_server(self, fence: int | None) -> bool:
        """Return whether a new server leads.

        Raises StaleServer if its lease has expired. ``fence``: None for read access.
        """
        newest = max(self._fence, self.group.fence)
        if fence is None or fence == newest:
            return False
        if fence < newest:
            raise StaleServer(
                f"the lease {fence} of this server has expired; "
                f"the server with lease {newest} leads now"
            )
        self._fence = fence
        return True

    def revise(self, revision: int, restart: RestartPolicy, now: float) -> bool:
        """Take changed budgets.

        Return False if they are outdated, or if the takeover would overwrite them.
        """
        if not self.term or revision < self.group.spec.revision:
            return False
        if revision > self.group.spec.revision:
            self.group = self.group.with_event(
                now, EventReason.SPEC_CHANGED, "the running attempt has received the change"
            )
            self.version += 1
        self.revision = revision
        self.group = replace(
            self.group, spec=replace(self.group.spec, restart=restart, revision=revision)
        )
        return True

    def end(self, grace_s: float, save: bool, now: float, will_resume: bool = False) -> None:
        """Record a request to end the group, or merge it with an earlier one."""
        earlier = self.end_request or self.group.end
        if earlier:
            self.end_request = earlier.asked_again(grace_s, save, will_resume)
        else:
            self.end_request = EndRequest(now, grace_s, save, will_resume)

    def _reports_ranks(self, phase: GroupPhase, now: float) -> bool:
        """Return whether the server should get the ranks again.

        It gets those of a large job when the phase changes, and else seldom.
        """
        interval_s = self.group.spec.processes / RANKS_PER_SECOND
        if interval_s <= 1 or phase is GroupPhase.ENDED:
            return True
        current = (phase, self.group.generation.number)
        reported, reported_at = self._ranks_reported
        if current == reported and now - reported_at < interval_s:
            return False
        self._ranks_reported = (current, now)
        self.version += 1  # the server may have seen this version without ranks
        return True

    def report(self, seen: GroupObservation, now: float, stored: bool = False) -> GroupReport:
        """Return the group's report for the server.

        ``stored``: the caller stores the report, and keeps the ranks that it has if there are none.
        """
        group = self.group
        phase, message = describe_phase(group)
        ranks = list_rank_reports(group, seen)
        listed: tuple[RankReport, ...] = ()
        if not stored or self._reports_ranks(phase, now):
            listed = _list_reported_ranks(group, ranks)
        statuses = [agent.status for agent in (*seen.agents[-1:], *seen.agents[:1]) if agent.status]
        report = GroupReport(
            job_id=group.spec.job_id,
            attempt=group.spec.attempt,
            version=self.term * TERM_NUMBERS + self.version,
            generation=group.generation.number,
            phase=phase,
            reason=group.result.reason,
            message=message if group.storage_wait else group.result.message or message,
            waits_for_storage=group.storage_wait is not None,
            ranks=correct_safe_steps(group, listed),
            step=_find_slowest_step(group, ranks),
            best_step=group.progress.best_step,
            counted_step=group.progress.counted_step,
            longest_pause=group.progress.longest_pause,
            metrics={name: value for status in statuses for name, value in status.metrics.items()},
            failures=group.history.failures,
            incidents=group.history.incidents,
            events=group.log.events,
            checkpoints=group.stored.checkpoints,
            pruned=group.stored.pruned,
            checks=group.stored.checks,
            saving=sum_save_progress((*seen.agents, *seen.others)),
            started_at=group.started_at,
            resumed_step=_find_resumed_step(group, ranks),
            restored_from=group.restore.source if group.restore else Source.NONE,
            outcome=group.result.outcome if phase == GroupPhase.ENDED else None,
            checkpoint_step=group.checkpoint_step,
            unsaved=group.result.unsaved,
            ended_at=group.result.ended_at,
            nodes=build_node_report(group) if self.term else None,
            timesheet=build_timesheet(group, now) if self.term else None,
            run_ended=seen.run_ended,
            first_restore=group.first_restore,
            revision=self.revision,
            takeover_generation=self._takeover_generation,
            all_ranks_ended=have_all_ranks_ended(group, seen),
            resumes=group.verification.resumes,
            protection=group.protection if self.term else None,
        )
        return report.without_history() if group.result.is_outdated else report


def _list_reported_ranks(group: Group, ranks: Sequence[RankReport]) -> tuple[RankReport, ...]:
    listed = (*(ranks or group.ranks), *group.serving)
    if group.spec.processes > RANKS_PER_SECOND:  # the server does not use these megabytes
        return tuple(replace(rank, tail="") if rank.tail else rank for rank in listed)
    return listed


def _find_slowest_step(group: Group, ranks: Sequence[RankReport]) -> int | None:
    """Return the step that all ranks have reached; None if a rank has no step yet."""
    steps = [job_step(rank, group.protection.starts.counts_from_zero) for rank in ranks]
    if not all(steps):
        return None
    return min((step for step in steps if step), default=None)


def _find_resumed_step(group: Group, ranks: Sequence[RankReport]) -> int | None:
    restore = group.restore
    if restore is not None and (group.progress.reports_steps or restore.source != Source.NONE):
        return restore.step
    return resumed_step(group, ranks)
