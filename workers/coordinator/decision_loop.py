"""PURE: the coordinator without Ray, tasks and clocks.

It takes over, decides, says what to save and who gets an order, and reports. The state grows with
the nodes, so only a few agents keep it. All others learn its stamp with each order that follows
from it. So a successor notices if the keepers of the newest state are gone.

Those agents are the keepers. A stamp is a state's (term, sequence): the term grows with each new
coordinator, and the sequence with each saved state. The members of a group are all its nodes, and
the active ones are those that train. An incarnation is one process of an agent.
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
from workers.policy.diagnosis.counted_steps import find_resumed_step, job_step
from workers.policy.membership.active_nodes import build_node_report
from workers.policy.model.actions import (
    AllowRestore,
    ChangeActiveNodes,
    CoordinatorAction,
    LaunchGeneration,
    RestartRank,
    StopRanks,
    TerminateRanks,
)
from workers.policy.model.group import Group, GroupDecision, new_group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import AgentObservation, GroupObservation, list_rank_reports
from workers.policy.model.saved_group import FollowResponse, SavedGroup
from workers.policy.recovery.node_shutdowns import have_all_ranks_ended
from workers.policy.restart import decide_group

KEEPERS = 8
RANKS_PER_SECOND = 256  # in reports to the server, on average
TIME_ACCOUNT_S = 60.0  # between saves, if only steps and account change
# To find all agents of a group that has run; without a coordinator, agents end themselves.
TAKE_OVER_S = 10.0
FIND_S = 60.0  # the same for a new group, or while an agent may know a newer state

_NO_STAMP = (0, 0)  # of an agent that has seen no state

# The state is saved before these orders, or with them.
FollowsState = (
    StopRanks | TerminateRanks | LaunchGeneration | AllowRestore | ChangeActiveNodes | RestartRank
)


def _find_newest_state(
    responses: Collection[FollowResponse], max_keepers: int
) -> tuple[SavedGroup | None, bool]:
    """Return the newest state among the agents' answers, and whether it may be outdated.

    It is outdated if an order may have followed from a newer state, whose keepers are gone.
    """
    states = (response.state for response in responses if response.state is not None)
    newest = max(states, key=lambda state: state.stamp, default=None)
    # In a large group, only some members are keepers, and those that have answered may have been
    # replaced as keepers since. A spare misses most orders, whose stamps would show a newer state.
    # So at least one active node must have answered with a stamp.
    if newest and len(newest.group.members) > max_keepers:
        nodes_with_stamp = {
            response.status.index for response in responses if response.stamp > _NO_STAMP
        }
        if nodes_with_stamp.isdisjoint(newest.group.spec.active_indexes):
            return newest, True
    newest_stamp = newest.stamp if newest else _NO_STAMP
    has_seen_newer = any(response.stamp > newest_stamp for response in responses)
    return newest, has_seen_newer


def takeover_timeout_s(
    responses: Collection[FollowResponse],
    missing: Collection[int],
    ending: bool,
    keepers: int = KEEPERS,
) -> float:
    """Return how many seconds a takeover waits for the ``missing`` agents.

    It waits longer while one of them may have a newer state than the ``responses`` so far, unless
    the group is ``ending``.
    """
    state, is_outdated = _find_newest_state(responses, keepers)
    if ending:
        return TAKE_OVER_S
    if state is None or is_outdated:
        return FIND_S
    # A silent node that was not active may have replaced an active one, and know a newer state.
    all_were_active = set(missing) <= set(state.group.spec.active_indexes)
    return TAKE_OVER_S if all_were_active else FIND_S


def _with_progress_of(saved: Group, group: Group) -> Group:
    """Return the group with its steps and its time account set back to those of ``saved``.

    These change too often to save each change, so a comparison must ignore them.
    """
    later = group.protection.later_stage
    saved_later = saved.protection.later_stage
    if later and saved_later:
        group = group.with_protection(later_stage=replace(later, step=saved_later.step))
    # Keep ``reports_steps``, so that a change of this flag is still noticed and saved.
    progress = replace(saved.progress, reports_steps=group.progress.reports_steps)
    return replace(group, time_account=saved.time_account, progress=progress)


def _strip_for_saving(group: Group) -> Group:
    """Return the group without what a successor can ask the agents for."""
    return replace(
        group, ranks=(), serving_ranks=(), time_account=replace(group.time_account, times={})
    )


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
        # The newest change of the job's spec that this process has received. It is not saved, so a
        # successor reports an old revision, and the server sends it the changed secrets again.
        self.revision = spec.revision
        self.keepers: dict[int, str | None] = {}  # index -> incarnation
        self._fence = fence  # the fencing token of the newest server that has called
        self._max_keepers = keepers
        self._saved: Group | None = None
        self._takeover_generation: int | None = None
        # The phase and generation of the last report that included the ranks, and its time.
        self._ranks_reported_in: tuple[GroupPhase, int] | None = None
        self._ranks_reported_at = now

    def take_over(self, responses: Collection[FollowResponse], now: float) -> float:
        """Continue from the newest state that the agents have, with a higher term.

        If a newer state was lost, end the attempt. Returns the time to which the clock must
        advance, because the deadlines in that state use the clock of the previous coordinator.
        """
        state, is_outdated = _find_newest_state(responses, self._max_keepers)
        self._takeover_generation = state.group.generation.number if state else None
        highest_term = 0
        for response in responses:
            stamp_term, _ = response.stamp
            highest_term = max(highest_term, response.term, stamp_term)
        # The clock keeps terms growing even if no agent remembers them.
        self.term = max(highest_term + 1, int(now))
        group = state.group if state else self.group
        # Each term has its own range of event numbers, so that they keep growing.
        group = group.with_log(next_seq=self.term * TERM_NUMBERS)
        now = max(now, state.at) if state else now
        if is_outdated and group.result.outcome is None:
            # The agents may have launched a generation that the outdated state does not know. Take
            # its number, so that the order to stop covers its ranks.
            launched = (response.status.generation for response in responses)
            newest_generation = max(group.generation.number, *launched)
            group = group.with_generation(number=newest_generation).with_result(is_outdated=True)
            group = group.close(now, Outcome.LOST, Reason.NODE_LOST, STATE_LOST)
        elif state is not None:
            group = group.with_event(
                now, EventReason.COMPONENT_RESTARTED, "a new coordinator took over"
            )
        self.group = group
        return now

    def decide(self, observation: GroupObservation, now: float) -> tuple[GroupDecision, bool]:
        """Let the policy decide, and keep the group's new state.

        Returns the decision, and whether the caller must send that state to the keepers.
        """
        before = self.group
        decision = decide_group(
            before,
            replace(observation, end_request=self.end_request, grant=self.grant, fence=self._fence),
            now,
        )
        self.group = decision.group
        if self.group != before:
            self.version += 1
        keepers = self._choose_keepers((*observation.agents, *observation.inactive_agents))
        # A new keeper, or one that has restarted, lacks the state even if that has not changed.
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
        # Even progress alone is saved once in each period of TIME_ACCOUNT_S.
        period = group.time_account.until // TIME_ACCOUNT_S
        saved_period = saved.time_account.until // TIME_ACCOUNT_S
        if period != saved_period:
            return False
        return _with_progress_of(saved, _strip_for_saving(group)) == saved

    def _choose_keepers(self, agents: tuple[AgentObservation, ...]) -> dict[int, str | None]:
        """Choose the agents that keep the saved state. Returns their incarnations by node.

        It cuts the members into equal stretches and takes the first responding agent of each, so
        that keepers rarely share a rack. If none responds, it takes the first, with the incarnation
        None.
        """
        # The incarnation is part of the result, so that the caller notices a keeper that has
        # restarted.
        responding = {
            agent.index: agent.status.incarnation
            for agent in agents
            if agent.status and agent.missing_since is None and not agent.node_lost
        }
        members = [place.index for place in self.group.members]
        count = min(self._max_keepers, len(members))
        keepers = {}
        for number in range(count):
            start = number * len(members) // count
            end = (number + 1) * len(members) // count
            candidates = (index for index in members[start:end] if index in responding)
            keeper = next(candidates, members[start])
            keepers[keeper] = responding.get(keeper)
        return keepers

    def build_saved_state(self, now: float) -> SavedGroup:
        """Return the current state in the form that the keepers store."""
        return SavedGroup(self.term, self.sequence, _strip_for_saving(self.group), now)

    def list_recipients(self, action: CoordinatorAction) -> tuple[int, ...]:
        """Return the nodes whose agents carry out an action."""
        spec = self.group.spec
        if isinstance(action, RestartRank):
            return (spec.active_indexes[action.rank // spec.resources.processes_per_node],)
        if isinstance(action, ChangeActiveNodes):
            return tuple(place.index for place in self.group.members)
        return spec.active_indexes

    def carries_state(self, recipients: Collection[int]) -> bool:
        """Return whether the state travels with an order.

        If not, a keeper must have it first, and the order carries only its stamp.
        """
        return all(index in self.keepers for index in recipients)

    # for the server

    def follow_server(self, fence: int | None) -> bool:
        """Check the fencing token of a calling server, and return whether that server is new.

        ``fence`` is None for read access. Raises StaleServer if the server's lease has expired.
        """
        # The saved state may know a newer server than this process has heard from.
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
        """Apply the job's changed restart policy, and return whether it was accepted.

        It is refused if it is outdated, or before the takeover, which would overwrite it.
        """
        has_taken_over = self.term > 0
        if not has_taken_over or revision < self.group.spec.revision:
            return False
        # The server sends the same revision again to a new coordinator, because the saved state
        # lacks the secrets that came with it. Such a repeat needs no event.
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
        earlier = self.end_request or self.group.end_request
        if earlier:
            self.end_request = earlier.merge(grace_s, save, will_resume)
        else:
            self.end_request = EndRequest(now, grace_s, save, will_resume)

    def _claim_rank_report(self, phase: GroupPhase, now: float) -> bool:
        """Return whether the next report should include the ranks, and if so, note that it does.

        A small job always includes them. A large one does so when its phase or generation changes,
        and otherwise at most RANKS_PER_SECOND on average.
        """
        interval_s = self.group.spec.processes / RANKS_PER_SECOND
        if interval_s <= 1 or phase is GroupPhase.ENDED:
            return True
        current = (phase, self.group.generation.number)
        if current == self._ranks_reported_in and now - self._ranks_reported_at < interval_s:
            return False
        self._ranks_reported_in = current
        self._ranks_reported_at = now
        self.version += 1  # the server may have seen this version without ranks
        return True

    def report(
        self, observation: GroupObservation, now: float, stored: bool = False
    ) -> GroupReport:
        """Return the group's report for the server.

        ``stored``: the caller stores the report, and keeps the previous report's ranks if this one
        has none. Only then may a large job leave its ranks out.
        """
        group = self.group
        phase, message = describe_phase(group)
        ranks = list_rank_reports(group, observation)
        reported_ranks: tuple[RankReport, ...] = ()
        if not stored or self._claim_rank_report(phase, now):
            reported_ranks = _list_reported_ranks(group, ranks)
        # The outcome's message comes first, unless the group waits for storage.
        if not group.storage_wait:
            message = group.result.message or message
        report = GroupReport(
            job_id=group.spec.job_id,
            attempt=group.spec.attempt,
            # Each term has its own range of versions, so that they keep growing after a takeover.
            version=self.term * TERM_NUMBERS + self.version,
            generation=group.generation.number,
            phase=phase,
            reason=group.result.reason,
            message=message,
            waits_for_storage=group.storage_wait is not None,
            ranks=reported_ranks,
            step=_find_slowest_step(group, ranks),
            best_step=group.progress.best_step,
            counted_step=group.progress.counted_step,
            longest_pause=group.progress.longest_pause,
            metrics=_merge_metrics(observation.agents),
            failures=group.history.failures,
            incidents=group.history.incidents,
            events=group.event_log.events,
            checkpoints=group.inventory.checkpoints,
            pruned=group.inventory.pruned,
            checks=group.inventory.checks,
            saving=sum_save_progress(observation.agents),
            started_at=group.started_at,
            resumed_step=_find_resumed_step(group, ranks),
            restored_from=group.restore.source if group.restore else Source.NONE,
            outcome=group.result.outcome if phase == GroupPhase.ENDED else None,
            checkpoint_step=group.checkpoint_step,
            unsaved=group.result.unsaved,
            ended_at=group.result.ended_at,
            # Before the takeover (term 0), ``group`` lacks the saved state, so its nodes, timesheet
            # and protection are unknown.
            nodes=build_node_report(group) if self.term else None,
            timesheet=build_timesheet(group, now) if self.term else None,
            run_ended=observation.run_ended,
            first_restore=group.first_restore,
            revision=self.revision,
            takeover_generation=self._takeover_generation,
            all_ranks_ended=have_all_ranks_ended(group, observation),
            resumes=group.verification.resumes,
            protection=group.protection if self.term else None,
        )
        # If a newer state was lost, ours must not overwrite what the server knows.
        return report.without_history() if group.result.is_outdated else report


def _list_reported_ranks(group: Group, ranks: Sequence[RankReport]) -> tuple[RankReport, ...]:
    """Return the training and serving ranks for a report: ``ranks``, or else the last known."""
    listed = (*(ranks or group.ranks), *group.serving_ranks)
    # In a large job, the ranks' last log lines add up to megabytes that the server does not use.
    if group.spec.processes > RANKS_PER_SECOND:
        return tuple(replace(rank, tail="") if rank.tail else rank for rank in listed)
    return listed


def _merge_metrics(agents: Sequence[AgentObservation]) -> dict[str, float]:
    """Return the newest metrics of the first and the last node. On equal names, the first wins.

    A job's metrics come from rank 0 and from the last rank, because in a pipeline only the last
    rank knows the loss.
    """
    metrics: dict[str, float] = {}
    for agent in (*agents[-1:], *agents[:1]):
        if agent.status:
            metrics.update(agent.status.metrics)
    return metrics


def _find_slowest_step(group: Group, ranks: Sequence[RankReport]) -> int | None:
    """Return the step that all ranks have reached; None if a rank has no step yet."""
    steps = [job_step(rank, group.protection.starts.counts_from_zero) for rank in ranks]
    if not all(steps):
        return None
    return min((step for step in steps if step), default=None)


def _find_resumed_step(group: Group, ranks: Sequence[RankReport]) -> int | None:
    """Return the step from which this generation has continued, or None if that is unknown.

    If the script reports no steps and KeepStep has restored nothing, its optimizer's count decides.
    """
    restore = group.restore
    if restore is not None and (group.progress.reports_steps or restore.source != Source.NONE):
        return restore.step
    return find_resumed_step(group, ranks)
