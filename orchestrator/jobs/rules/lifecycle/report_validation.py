"""The one place where the server validates what a group sends. PURE.

Agents and coordinators run as the job's user, and pass on what its ranks write. So a report counts
only as far as it fits its declared types and limits, gives the reasons of a group, and names its
own job, nodes and folder. The rest is left out, and the job gets an event.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Any

from keepstep.protocol.notes import NOTE_REASONS
from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.sanitizing import sanitize
from orchestrator.jobs.model.entities import Attempt, GroupPresence, GroupView, Job
from orchestrator.jobs.model.states import Continuation, get_continuation
from workers.contract.messages import (
    CheckpointRecord,
    GroupEvent,
    GroupPhase,
    GroupReport,
    Incident,
    NodeReport,
    Outcome,
    RankReport,
)
from workers.policy.model.causes import FailureCause

GroupViews = dict[tuple[str, int], GroupView]

# A new reason that an agent or a coordinator gives must be added to one of these.
EVENT_REASONS = NOTE_REASONS | {
    EventReason.CHECKPOINT_FAILED,
    EventReason.STATE_UNUSABLE,
    Reason.STOPPING,
    EventReason.FAILURE,
    EventReason.LONG_PAUSE,
    EventReason.MEMORY_NOT_LIMITED,
    EventReason.NODES_CHANGED,
    EventReason.RECOVERED,
    EventReason.REHEARSED,
    Reason.NON_FINITE,
    Reason.STORAGE_UNAVAILABLE,
    EventReason.RESUME_DIFFERS,
    EventReason.REPLICAS_DIFFER,
}
OUTCOME_REASONS = frozenset(
    {
        Reason.BUDGET_SPENT,
        Reason.CANNOT_START,
        Reason.COMPLETED,
        Reason.INCOMPLETE,
        Reason.NEEDS_ACTION,
        Reason.NODE_LOST,
        Reason.NON_FINITE,
        Reason.NO_VALID_CHECKPOINT,
        Reason.PREEMPTED,
        Reason.CANCELLED,
        Reason.STORAGE_UNAVAILABLE,
        Reason.UNIX_USER_REFUSED,
        Reason.WAITING_FOR_NODES,
        Reason.USER_ERROR,
        Reason.INTERNAL_ERROR,
    }
)
_CAUSES = frozenset(FailureCause)

CLOCK_SKEW_S = 86_400.0  # the clocks of the server and a node disagree by less
# Characters that the events of an attempt may take: at once, and for each second of its age.
EVENT_BURST = 2_000_000
EVENT_RATE = 2_000
MAX_STACKS = 1_000_000  # characters in one incident
_CHECKPOINT_PATH = r"(/checkpoints)?/\w[\w.-]{0,200}"


def validate_views(
    views: GroupViews,
    jobs: Sequence[Job],
    attempts: Mapping[str, Attempt],
    folder_of: Callable[[Job], str],
    now: float,
) -> GroupViews:
    """Return the views with only the valid parts of their reports.

    ``folder_of`` returns the URL of a job's folder.
    """
    by_id = {job.id: job for job in jobs}
    valid = dict(views)
    for key, view in views.items():
        if view.presence is GroupPresence.PRESENT:
            job_id, _ = key
            job = by_id[job_id]
            valid[key] = _ReportValidator(job, attempts[job.id], folder_of(job), now).validate(view)
    return valid


def refuse_report(view: GroupView, problem: str) -> GroupView:
    """Treat a group as silent. The server can still end it, and bills it by its own clock."""
    if view.presence is not GroupPresence.PRESENT:
        return view
    return replace(
        view,
        presence=GroupPresence.SILENT,
        report=None,
        problem=f"its report is invalid: {problem}",
        invalid=problem,
    )


def validate_response(kind: Any, answer: object) -> Any:
    """Return a group's answer to a user's request as a ``kind``.

    Raises ValueError if any part of it is invalid.
    """
    valid, problems = sanitize(kind, answer, "the job's answer")
    if problems:
        raise ValueError(problems[0])
    return valid


class _ReportValidator:
    """Validates one report of an attempt, and collects the problems of the parts that it drops."""

    def __init__(self, job: Job, attempt: Attempt, folder: str, now: float) -> None:
        self._job = job
        self._attempt = attempt
        self._now = now
        self._folder = _normalize_url(folder)
        # The attempt's nodes by index. Released nodes count too, because incidents may still name
        # them.
        self._places = {place.index: place for place in (*attempt.intake.released, *attempt.nodes)}
        self._roles = {None, *(job.spec.roles.by_rank if job.spec.roles else ())}
        self._problems: list[str] = []

    def validate(self, view: GroupView) -> GroupView:
        """Return the view with the valid parts of its report, and the first problem, if any."""
        try:
            # ``sanitize`` holds each field to its declared type, and lists what it had to drop.
            report, self._problems = sanitize(
                GroupReport, self._skip_history(view.report), "report"
            )
        except ValueError as error:
            return refuse_report(view, str(error))
        if (report.job_id, report.attempt) != (self._job.id, self._attempt.number):
            return refuse_report(view, "it names another job or an earlier run")
        if report.outcome is not None and not _is_allowed_reason(report.reason, report.outcome):
            self._problems.append("its outcome has a reason that only the server may give")
            report = replace(report, reason=Reason.USER_ERROR)  # the group has ended in any case
        report = self._drop_invalid_parts(report)
        first_problem = self._problems[0] if self._problems else None
        return replace(view, report=report, invalid=first_problem)

    def _skip_history(self, report: object) -> object:
        """Return the report's fields as a dict, without the records that are saved already.

        Each report repeats hundreds of them. Validating them again would take most of a pass.
        """
        if not isinstance(report, GroupReport):
            return report
        news = {
            "checkpoints": _skip_saved(
                report.checkpoints, "committed_at", self._attempt.checkpoints_seen
            ),
            "checks": _skip_saved(report.checks, "at", self._attempt.checks_seen),
            "events": _skip_saved(report.events, "seq", self._attempt.events_seen),
        }
        return vars(report) | news

    def _drop_invalid_parts(self, report: GroupReport) -> GroupReport:
        """Return a well-typed report without the parts that cannot be true of this attempt."""
        if report.nodes is not None and not self._fits_spec(report.nodes, report.phase):
            self._problems.append("its number of nodes does not fit the job's resources")
            report = replace(report, nodes=None)
        restore = report.first_restore
        if restore and restore.step < 0:
            self._problems.append("its first restore has impossible steps")
            report = replace(report, first_restore=None)
        ranks = self._keep_valid(
            report.ranks, self._is_own_rank, "a rank or its node is not part of the job"
        )
        return replace(
            report,
            ranks=tuple({rank.rank: rank for rank in ranks}.values()),  # one report per rank
            events=self._validate_events(report.events),
            incidents=self._keep_valid(
                report.incidents,
                self._is_valid_incident,
                "an incident is too large, or not one of this run",
            ),
            checkpoints=self._keep_valid(
                report.checkpoints,
                self._is_own_checkpoint,
                "a checkpoint is not in the job's folder",
            ),
            started_at=report.started_at and self._correct_time(report.started_at),
            ended_at=report.ended_at and self._correct_time(report.ended_at),
        )

    def _keep_valid[T](
        self, items: tuple[T, ...], is_valid: Callable[[T], bool], problem: str
    ) -> tuple[T, ...]:
        """Return the valid items, and note the ``problem`` if there were others."""
        valid = tuple(filter(is_valid, items))
        if len(valid) < len(items):
            self._problems.append(problem)
        return valid

    def _validate_events(self, events: tuple[GroupEvent, ...]) -> tuple[GroupEvent, ...]:
        """Return the events that a group may send, with absurd times of new ones corrected.

        Return none while the attempt has used up its allowance of event text.
        """
        age_s = max(0.0, self._now - self._attempt.created_at)
        if self._attempt.intake.event_size > EVENT_BURST + EVENT_RATE * age_s:
            self._problems.append(f"its events take more than {EVENT_RATE} characters per second")
            return ()
        allowed = self._keep_valid(
            events,
            lambda event: event.reason in EVENT_REASONS,
            "an event has a reason that only the server may give",
        )
        # The events up to the number ``events_seen`` are saved already, so only later ones are new.
        return tuple(
            event
            if event.seq <= self._attempt.events_seen
            else replace(event, at=self._correct_time(event.at))
            for event in allowed
        )

    def _correct_time(self, at: float) -> float:
        """Replace an absurd time with the server's.

        Run limits, retention and the status depend on such times.
        """
        if self._job.created_at - CLOCK_SKEW_S <= at <= self._now + CLOCK_SKEW_S:
            return at
        self._problems.append("one of its times is off by more than a day")
        return self._now

    def _fits_spec(self, nodes: NodeReport, phase: GroupPhase) -> bool:
        """Return whether the reported numbers of nodes are possible for this job.

        A group always holds at least the job's minimum of the attempt's nodes, because it keeps
        even a lost node until another one replaces it, or the job shrinks. A running group must
        reach that minimum without the nodes that are ``gone``: lost, or no longer in the job.
        """
        resources = self._job.spec.resources
        held = nodes.held - nodes.gone if phase is GroupPhase.RUNNING else nodes.held
        holds_enough = len(held & self._places.keys()) >= (resources.min_nodes or resources.nodes)
        max_nodes = resources.nodes + resources.spare_nodes
        # ``missing`` counts the nodes that the group lacks for its full size. ``wanted`` adds
        # spares.
        return holds_enough and 0 <= nodes.missing <= nodes.wanted <= max_nodes

    def _is_own_rank(self, rank: RankReport) -> bool:
        """Return whether the job's spec has such a rank, and its node belongs to the attempt."""
        is_in_spec = (
            0 <= rank.rank < self._job.spec.resources.world_size and rank.role in self._roles
        )
        return is_in_spec and self._places.get(rank.node_index) == rank.place

    def _is_valid_incident(self, incident: Incident) -> bool:
        return (
            (incident.job_id, incident.attempt) == (self._job.id, self._attempt.number)
            and incident.cause in _CAUSES  # every user sees it in the node's events and in /metrics
            and sum(map(len, incident.stacks.values())) <= MAX_STACKS
            and self._is_own_node(incident.blamed_node, incident.blamed_node_name)
        )

    def _is_own_node(self, node_id: str | None, name: str | None) -> bool:
        """Return whether id and name, as far as they are given, fit one of the attempt's nodes."""
        return any(
            node_id in (None, place.node_id) and name in (None, place.name, place.label)
            for place in self._places.values()
        )

    def _is_own_checkpoint(self, record: CheckpointRecord) -> bool:
        path = record.url[len(self._folder) :]
        return (
            record.job_id == self._job.id
            and record.url.startswith(self._folder)
            and re.fullmatch(_CHECKPOINT_PATH, path) is not None
        )


def _is_allowed_reason(reason: str, outcome: Outcome) -> bool:
    """Return whether a group may end with this reason and outcome.

    Ranks can choose the reason of a final outcome, with a file in the job's folder. So a reason
    that puts the job back into the queue counts only for a group that was stopped.
    """
    requeues = get_continuation(reason) is Continuation.REQUEUE
    return reason in OUTCOME_REASONS and (outcome is Outcome.STOPPED or not requeues)


def _skip_saved(records: object, field: str, saved: float | None) -> object:
    """Drop the records before the newest one whose attribute ``field`` equals ``saved``.

    The records are not validated yet, so they may be anything. Without a match, return them all.
    """
    if saved is not None and isinstance(records, tuple):
        for index in reversed(range(len(records))):
            if getattr(records[index], field, None) == saved:
                return records[index:]
    return records


def _normalize_url(url: str) -> str:
    """Spell the URL of a folder as ``open_folder`` does."""
    url = url.removeprefix("file://").removeprefix("local://")
    return url if "://" in url else str(PurePosixPath(url))
