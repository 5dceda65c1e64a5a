"""PURE: the coordinator without Ray, tasks and clocks.

It takes over, decides, says what to save, and reports. The members of a group are all its nodes,
and the active ones are those that train.
"""

from collections.abc import Sequence
from dataclasses import asdict, replace

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import Source
from workers.contract.group_spec import Assignment, GroupSpec, Revision
from workers.contract.messages import (
    TERM_NUMBERS,
    GroupPhase,
    GroupReport,
    RankReport,
    StaleServer,
)
from workers.policy.accounting import build_timesheet
from workers.policy.active_nodes import build_node_report
from workers.policy.checkpoint_schedule import sum_save_progress
from workers.policy.final_checkpoint import measure_save_idle_s
from workers.policy.machine import abort_group, decide_group
from workers.policy.model.group import Group, GroupDecision, SavedGroup, new_group
from workers.policy.model.group_phase import describe_phase
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import AgentObservation, GroupObservation, list_rank_reports
from workers.policy.model.states import Ended
from workers.policy.recovery.planned_moves import have_all_ranks_ended

RANKS_PER_SECOND = 256  # in reports to the server, on average
TIME_ACCOUNT_S = 60.0  # between saves, if only steps and account change


def begin_term(initial: Group, saved: SavedGroup | None, now: float) -> SavedGroup:
    """Return the state with which a new coordinator begins: ``saved``, or else ``initial``.

    Its time is never before that of ``saved``, whose deadlines use another clock.
    """
    term = saved.term + 1 if saved else 1
    # Each term has its own range of event numbers, so that they keep growing.
    group = (saved.group if saved else initial).with_log(next_seq=term * TERM_NUMBERS)
    if saved:
        now = max(now, saved.at)
        group = group.with_event(
            now, EventReason.NOTICE, "KeepStep's process that leads the job has restarted"
        )
    return SavedGroup(term, group, now)


def _with_progress_of(saved: Group, group: Group) -> Group:
    """Return the group with its steps and its time account set back to those of ``saved``.

    These change too often to save each change, so a comparison must ignore them.
    """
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
    ``version`` counts the changes of the state.
    """

    def __init__(self, spec: GroupSpec, fence: int, now: float) -> None:
        self.group = replace(new_group(spec, now), fence=fence)
        self.term = 0
        self.version = 1
        self.end_request: EndRequest | None = None
        self.assignment: Assignment | None = None
        # The newest change of the job's spec that this process has received. It is not saved, so a
        # successor reports an old revision, and the server sends it the changed secrets again.
        self.revision = spec.revision
        self._fence = fence  # the fencing token of the newest server that has called
        self._saved: Group | None = None
        # The phase and generation of the last report that included the ranks, and its time.
        self._ranks_reported_in: tuple[GroupPhase, int] | None = None
        self._ranks_reported_at = now

    def take_over(self, state: SavedGroup) -> None:
        """Continue from the result of ``begin_term``, which must have been saved."""
        self.term = state.term
        self.group = state.group
        self._saved = state.group

    def decide(
        self, observation: GroupObservation, now: float
    ) -> tuple[GroupDecision, SavedGroup | None]:
        """Let the policy decide, and keep the group's new state.

        Returns the decision, and the state that the caller must save before it acts, if any.
        """
        decision = decide_group(
            self.group,
            replace(
                observation,
                end_request=self.end_request,
                assignment=self.assignment,
                fence=self._fence,
            ),
            now,
        )
        return self._adopt(decision, now)

    def fall_back(self, error: Exception, now: float) -> tuple[GroupDecision, SavedGroup | None]:
        """End the attempt, because ``decide`` has raised ``error``. Returns as that does."""
        return self._adopt(GroupDecision(abort_group(self.group, error, now), (), "Aborted"), now)

    def _adopt(
        self, decision: GroupDecision, now: float
    ) -> tuple[GroupDecision, SavedGroup | None]:
        before = self.group
        self.group = decision.group
        if self.group != before:
            self.version += 1
        if self._is_saved(self.group):
            return decision, None
        self._saved = _strip_for_saving(self.group)
        return decision, SavedGroup(self.term, self._saved, now)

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

    # for the server

    def follow_server(self, fence: int | None) -> bool:
        """Check the fencing token of a calling server, and return whether that server is new.

        ``fence`` is None for read access. Raises StaleServer if a newer server has called.
        """
        # The saved state may know a newer server than this process has heard from.
        newest = max(self._fence, self.group.fence)
        if fence is None or fence == newest:
            return False
        if fence < newest:
            raise StaleServer(
                f"another server took over: its fence is {newest}, and ours was {fence}"
            )
        self._fence = fence
        return True

    def assign(self, assignment: Assignment, now: float) -> None:
        """Keep the server's assignment for the next decisions."""
        if assignment.revision is not None:
            self._revise(assignment.revision, now)
        if assignment.end is None:
            self.assignment = assignment
            return
        earlier = self.end_request or self.group.end_request
        if earlier:
            self.end_request = earlier.merge(assignment.end)
        else:
            self.end_request = EndRequest(now, **asdict(assignment.end))

    def _revise(self, revision: Revision, now: float) -> None:
        """Apply the job's changed restart policy.

        It is ignored if it is outdated, or before the takeover, which would overwrite it.
        """
        has_taken_over = self.term > 0
        if not has_taken_over or revision.number < self.group.spec.revision:
            return
        # The server sends the same revision again to a new coordinator, because the saved state
        # lacks the secrets that came with it. Such a repeat needs no event.
        if revision.number > self.group.spec.revision:
            self.group = self.group.with_event(
                now, EventReason.NOTICE, "the running job has received the change"
            )
            self.version += 1
        self.revision = revision.number
        spec = replace(self.group.spec, restart=revision.restart, revision=revision.number)
        self.group = replace(self.group, spec=spec)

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
        ending = group.state.ending if isinstance(group.state, Ended) else None
        return GroupReport(
            job_id=group.spec.job_id,
            attempt=group.spec.attempt,
            # Each term has its own range of versions, so that they keep growing after a takeover.
            version=self.term * TERM_NUMBERS + self.version,
            generation=group.generation.number,
            phase=phase,
            reason=ending.reason.value if ending else "",
            message=message,
            waits_for_storage=group.state.storage_wait is not None,
            is_storage_full=(
                group.checkpointing.save_lacks_space or group.checkpointing.node_lacks_space
            ),
            ranks=reported_ranks,
            step=_find_slowest_step(ranks),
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
            save_idle_s=measure_save_idle_s(group, observation, now),
            started_at=group.started_at,
            resumed_step=_find_resumed_step(group),
            restored_from=group.restore.source if group.restore else Source.NONE,
            outcome=ending.outcome if ending else None,
            checkpoint_step=group.checkpoint_step,
            unsaved=ending.unsaved if ending else None,
            ended_at=ending.ended_at if ending else None,
            # Before the takeover (term 0), ``group`` lacks the saved state, so its nodes, timesheet
            # and protection are unknown.
            nodes=build_node_report(group) if self.term else None,
            timesheet=build_timesheet(group, now) if self.term else None,
            first_restore=group.first_restore,
            revision=self.revision,
            all_ranks_ended=have_all_ranks_ended(group, observation),
            resumes=group.resumes,
            protection=group.protection if self.term else None,
        )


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


def _find_slowest_step(ranks: Sequence[RankReport]) -> int | None:
    """Return the step that all ranks have reached; None if a rank has no step yet."""
    return min((rank.step or 0 for rank in ranks), default=0) or None


def _find_resumed_step(group: Group) -> int | None:
    """Return the step from which this generation has continued, or None if that is unknown."""
    restore = group.restore
    if restore is not None and (group.progress.reports_steps or restore.source != Source.NONE):
        return restore.step
    return None
