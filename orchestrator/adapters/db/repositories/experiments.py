"""Sweeps and studies in SQL: their members, their decisions and their reports.

A "set" is a sweep or a study. It has a row in JOBS like any job, with its progress in
``set_state``. Each of its members has a row in MEMBERS, and a job of its own once it has started. A
rung is a step at which a sweep pauses its members to compare them.

A decision is saved in one transaction, guarded by the set's version and the server's fence (the
number of its lease). So a member never starts twice.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from pydantic import TypeAdapter
from sqlalchemy import (
    Connection,
    Engine,
    and_,
    case,
    false,
    func,
    insert,
    literal,
    or_,
    select,
    update,
)

from keepstep.schemas import Findings
from orchestrator.adapters.db.engine import read_transaction, write_transaction
from orchestrator.adapters.db.repositories.leases import guard_lease
from orchestrator.adapters.db.repositories.notifications import add_notifications
from orchestrator.adapters.db.repositories.queries import OPEN_STATES
from orchestrator.adapters.db.results import decode_readable_rows, name_columns
from orchestrator.adapters.db.rows import (
    decode_columns,
    encode_json,
    encode_row,
    escape_for_text_column,
)
from orchestrator.adapters.db.statements import guarded_update, insert_events, insert_job, upsert
from orchestrator.adapters.db.tables import JOBS, MEMBERS, REPORTS, SECRETS
from orchestrator.core.actions import JobUpdate
from orchestrator.core.experiments.decision import ExperimentDecision, MemberObservation
from orchestrator.core.model.entities import AwaitedJob, Job, JobEvent
from orchestrator.core.model.experiment_state import ExperimentMember, ExperimentState, MemberStatus
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.notifications.messages import build_job_notifications
from orchestrator.core.submission.references import list_named_references

CANCEL_BATCH = 50  # suspended members at a time, so that the control loop's passes stay short
IDS_PER_QUERY = 10_000  # databases limit the number of parameters
_MEMBER = TypeAdapter(ExperimentMember)
_STATE = TypeAdapter[ExperimentState | None](ExperimentState | None)
_STATUS_COLUMNS = (
    "state",
    "reason",
    "message",
    "started_at",
    "ended_at",
    "suspended_at",
    "resumed_at",
    "waits",
    "chain",
    "set_state",
)
_OPEN_SETS = select(JOBS).where(JOBS.c.kind.in_(("sweep", "study")), JOBS.c.state.in_(OPEN_STATES))


class SqlExperiments:
    """Stores sweeps and studies. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def open(self) -> list[Job]:
        """Return the sweeps and studies that have not ended, oldest first."""
        return sorted(
            decode_readable_rows(Job, JOBS, self._read_rows(_OPEN_SETS)),
            key=lambda job: job.created_at,
        )

    def parents(self, jobs: Sequence[Job]) -> dict[str, AwaitedJob]:
        """Return by id the jobs that ``jobs`` wait for, as named in their ``after``.

        Deleted jobs are left out. An awaited sweep comes with the id of its best member.
        """
        awaited_ids = {job_id for job in jobs for job_id in job.chain.awaits}
        if not awaited_ids:
            return {}
        # Plain jobs among ``jobs`` need no query. Sets do, to get their best member.
        parents = {
            job.id: AwaitedJob(job.name, job.state)
            for job in jobs
            if job.id in awaited_ids and job.set_state is None
        }
        unread_ids = sorted(awaited_ids - parents.keys())
        for first in range(0, len(unread_ids), IDS_PER_QUERY):
            query = select(JOBS.c.id, JOBS.c.name, JOBS.c.state, JOBS.c.set_state).where(
                JOBS.c.id.in_(unread_ids[first : first + IDS_PER_QUERY])
            )
            for job_id, name, state, set_state_json in self._read_rows(query):
                set_state = _STATE.validate_json(set_state_json)
                best_member_id = set_state.best.job_id if set_state and set_state.best else None
                parents[job_id] = AwaitedJob(name, JobState(state), best_member_id)
        return parents

    def counts(self, set_id: str) -> dict[JobState, int]:
        """Return how many of a set's member jobs are in each state."""
        query = (
            select(JOBS.c.state, func.count())
            .where(JOBS.c.member_of == set_id)
            .group_by(JOBS.c.state)
        )
        return {JobState(state): count for state, count in sorted(self._read_rows(query))}

    def members(
        self, set_id: str, status: MemberStatus | None = None, limit: int | None = None
    ) -> list[MemberObservation]:
        """Return members in the order of their numbers."""
        query = select(MEMBERS).where(MEMBERS.c.set_id == set_id)
        if status is not None:
            query = query.where(MEMBERS.c.status == status.value)
        return self._read_members(query.order_by(MEMBERS.c.number).limit(limit), with_jobs=True)

    def list_all_members(self, set_id: str) -> list[ExperimentMember]:
        """Return all members. One that was canceled while paused at a rung counts as failed."""
        # The sweep does not watch a paused member, so a cancel shows only in JOBS, not in MEMBERS.
        cancelled = select(JOBS.c.id).filter_by(member_of=set_id, state=JobState.CANCELLED.value)
        cancelled_ids = {job_id for (job_id,) in self._read_rows(cancelled)}
        of_set = select(MEMBERS).where(MEMBERS.c.set_id == set_id)
        return [
            replace(member, status=MemberStatus.FAILED, score=None)
            if member.job_id in cancelled_ids
            else member
            for member, _ in self._read_members(of_set, with_jobs=False)
        ]

    def ranked(self, set_id: str, maximize: bool, limit: int) -> list[MemberObservation]:
        """Return the best members first: by the rung that they reached, then by their score.

        Within a rung, members without a score come last. ``maximize``: higher scores are better.
        """
        score = MEMBERS.c.score
        order = (
            MEMBERS.c.rung.desc(),
            score.is_(None),
            score.desc() if maximize else score,
            MEMBERS.c.number,
        )
        return self._read_members(
            select(MEMBERS).where(MEMBERS.c.set_id == set_id).order_by(*order).limit(limit),
            with_jobs=True,
        )

    def findings(self, set_id: str) -> Findings | None:
        """Return the stored report of a study; None if it has none yet."""
        rows = self._read_rows(select(REPORTS).where(REPORTS.c.job_id == set_id))
        if not rows:
            return None
        return cast("Findings", decode_columns(REPORTS, name_columns(REPORTS, rows[0]))["report"])

    def save(
        self,
        job: Job,
        decision: ExperimentDecision,
        new_jobs: Sequence[tuple[Job, JobEvent]],
        fence: int,
    ) -> None:
        """Save a decision about the sweep or study ``job``.

        ``new_jobs``: the jobs of ``decision.starts``, with their first events. Raises
        VersionConflictError, LeaseLost.
        """
        # A starting member gets the id of its job only now.
        started = [
            replace(start.member, job_id=member_job.id)
            for start, (member_job, _) in zip(decision.starts, new_jobs, strict=True)
        ]
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            guarded_update(connection, job, _STATUS_COLUMNS)
            insert_events(connection, job, decision.events)
            if new_jobs:
                _insert_member_jobs(connection, job.id, new_jobs)
            member_rows = [
                encode_row(MEMBERS, member) | {"set_id": job.id}
                for member in (*decision.members, *started)
            ]
            upsert(connection, MEMBERS, member_rows, ("set_id", "number"))
            # A promoted member may train on to ``stop_at``, the step of its next rung.
            for job_id, stop_at in decision.promotions.items():
                connection.execute(
                    update(JOBS)
                    .where(JOBS.c.id == job_id)
                    .values(stop_at=stop_at, version=JOBS.c.version + 1)
                )
            if decision.cancels_members:
                _cancel_members(connection, job)
            if decision.findings is not None:
                connection.execute(
                    insert(REPORTS), {"job_id": job.id, "report": encode_json(decision.findings)}
                )
            # A set notifies like a job, such as when it ends. That rule takes a JobUpdate.
            job_update = JobUpdate(job, attempt=None, events=tuple(decision.events))
            add_notifications(connection, build_job_notifications(job_update))

    def _read_members(self, query: Any, with_jobs: bool) -> list[MemberObservation]:
        """Return the members that ``query`` selects and, ``with_jobs``, the job of each."""
        with read_transaction(self._engine) as connection:
            members = [
                _MEMBER.validate_python(name_columns(MEMBERS, columns))
                for columns in connection.execute(query)
            ]
            ids = [member.job_id for member in members] if with_jobs else []
            rows = connection.execute(select(JOBS).where(JOBS.c.id.in_(ids))).all() if ids else []
        jobs = {job.id: job for job in decode_readable_rows(Job, JOBS, rows)}
        return [MemberObservation(member, jobs.get(member.job_id)) for member in members]

    def _read_rows(self, query: Any) -> list[Any]:
        with read_transaction(self._engine) as connection:
            return list(connection.execute(query))


def take_over_members(connection: Connection, retry: Job) -> None:
    """Copy the member rows of a sweep to its retry.

    Members that were still active, or that failed at the current rung, become DUE and so run again.
    The others keep their results.
    """
    assert retry.set_state is not None
    old = MEMBERS.c
    must_run_again = or_(
        old.status == MemberStatus.ACTIVE.value,
        and_(old.status == MemberStatus.FAILED.value, old.rung == retry.set_state.rung),
    )
    new_values = {
        "set_id": literal(retry.id),
        "status": case((must_run_again, MemberStatus.DUE.value), else_=old.status),
    }
    copies = select(*(new_values.get(column.name, column) for column in old)).where(
        old.set_id == retry.parent
    )
    connection.execute(insert(MEMBERS).from_select(old.keys(), copies))


def _insert_member_jobs(
    connection: Connection, set_id: str, new_jobs: Sequence[tuple[Job, JobEvent]]
) -> None:
    """Insert the jobs of new members with their first events. They get the set's secrets."""
    sealed = connection.execute(select(SECRETS.c.sealed).where(SECRETS.c.job_id == set_id)).scalar()
    for job, event in new_jobs:
        # A reference records that a job needs some data. A member gets references only to data
        # that it names by id, such as its bundle. The set has those for data named by path, and
        # outlives its members.
        insert_job(connection, job, event, sealed, list_named_references(job.spec, job.origin))


def _cancel_members(connection: Connection, job: Job) -> None:
    """Pass the cancel request of the set ``job`` on to its members that have not ended.

    Thousands of members may be suspended at a rung, and cancelling all at once would make a
    reconciler pass too long. So one call reaches only the oldest CANCEL_BATCH of them, and later
    decisions call again.
    """
    is_member = JOBS.c.member_of == job.id
    suspended = JobState.SUSPENDED.value
    oldest_suspended_ids = connection.scalars(
        select(JOBS.c.id)
        .where(is_member, JOBS.c.state == suspended)
        .order_by(JOBS.c.created_at)
        .limit(CANCEL_BATCH)
    ).all()
    other_states = [state for state in OPEN_STATES if state != suspended]
    request = {
        "desired": DesiredJobState.CANCEL.value,
        "grace_s": job.grace_s,
        "forced": job.forced,
    }
    # Skip members that have the request already, unless it has become a forced one.
    lacks_request = or_(
        JOBS.c.desired != DesiredJobState.CANCEL.value,
        JOBS.c.forced.is_(False) if job.forced else false(),
    )
    for members in (
        JOBS.c.id.in_(oldest_suspended_ids),
        and_(is_member, JOBS.c.state.in_(other_states)),
    ):
        connection.execute(
            update(JOBS).where(members, lacks_request).values(**request, version=JOBS.c.version + 1)
        )


def find_active_experiment(connection: Connection, job_id: str) -> str | None:
    """Return the id of a sweep or study that still needs a job, or None.

    There are two cases:

    - The job is a member of a set that has not ended.
    - The job is a set itself, and its retry has taken over some of its members.
    """
    set_ids = select(MEMBERS.c.set_id).join(JOBS, JOBS.c.id == MEMBERS.c.set_id)
    active_sets = set_ids.where(
        MEMBERS.c.job_id == escape_for_text_column(job_id), JOBS.c.state.in_(OPEN_STATES)
    )
    member = JOBS.alias("member")
    member_ids = select(member.c.id).where(member.c.member_of == escape_for_text_column(job_id))
    retries = set_ids.where(
        MEMBERS.c.job_id.in_(member_ids), MEMBERS.c.set_id != escape_for_text_column(job_id)
    )
    set_id: str | None = (
        connection.execute(active_sets.limit(1)).scalar()
        or connection.execute(retries.limit(1)).scalar()
    )
    return set_id
