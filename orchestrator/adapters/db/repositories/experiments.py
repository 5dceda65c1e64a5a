"""Sweeps and studies in SQL: their members, their decisions and their reports.

A decision is saved in one transaction, guarded by the set's version and the server's fence. So a
member never starts twice.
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
from orchestrator.adapters.db.rows import decode_columns, encode_json, encode_row, escape_column
from orchestrator.adapters.db.statements import guarded_update, insert_events, insert_job, upsert
from orchestrator.adapters.db.tables import JOBS, MEMBERS, REPORTS, SECRETS
from orchestrator.adapters.db.wakeups import wake_servers
from orchestrator.core.actions import JobUpdate
from orchestrator.core.experiments.decision import ExperimentDecision, MemberObservation
from orchestrator.core.model.entities import AwaitedJob, Job, JobEvent
from orchestrator.core.model.experiment_state import ExperimentMember, ExperimentState, MemberStatus
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.notifications.messages import build_job_notifications
from orchestrator.core.submission.references import list_named_references

CANCELS = 50  # suspended members at a time, so that the control loop's passes stay short
_MEMBER = TypeAdapter(ExperimentMember)
_STATE = TypeAdapter[ExperimentState | None](ExperimentState | None)
_STATUS = (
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
_OPEN = select(JOBS).where(JOBS.c.kind.in_(("sweep", "study")), JOBS.c.state.in_(OPEN_STATES))


class SqlExperiments:
    """Stores sweeps and studies. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def open(self) -> list[Job]:
        return sorted(
            decode_readable_rows(Job, JOBS, self._rows(_OPEN)), key=lambda job: job.created_at
        )

    def parents(self, jobs: Sequence[Job]) -> dict[str, AwaitedJob]:
        """Return the jobs that ``jobs`` await. Those among ``jobs`` are not read again."""
        awaited = {job_id for job in jobs for job_id in job.chain.awaits}
        found = (
            {
                job.id: AwaitedJob(job.name, job.state)
                for job in jobs
                if job.id in awaited and job.set_state is None
            }
            if awaited
            else {}
        )
        ids = sorted(awaited - found.keys())
        for first in range(0, len(ids), 10_000):  # databases limit the number of parameters
            query = select(JOBS.c.id, JOBS.c.name, JOBS.c.state, JOBS.c.set_state).where(
                JOBS.c.id.in_(ids[first : first + 10_000])
            )
            for job_id, name, state, text in self._rows(query):
                best = (_STATE.validate_json(text) or ExperimentState(0)).best
                found[job_id] = AwaitedJob(name, JobState(state), best.job_id if best else None)
        return found

    def counts(self, set_id: str) -> dict[JobState, int]:
        query = (
            select(JOBS.c.state, func.count())
            .where(JOBS.c.member_of == set_id)
            .group_by(JOBS.c.state)
        )
        return {JobState(state): count for state, count in sorted(self._rows(query))}

    def members(
        self, set_id: str, status: MemberStatus | None = None, limit: int | None = None
    ) -> list[MemberObservation]:
        """Return members in the order of their numbers."""
        query = select(MEMBERS).where(
            MEMBERS.c.set_id == set_id,
            *([] if status is None else [MEMBERS.c.status == status.value]),
        )
        return self._seen(query.order_by(MEMBERS.c.number).limit(limit), with_jobs=True)

    def everyone(self, set_id: str) -> list[ExperimentMember]:
        """Return all members. One that was cancelled while it rested at a rung has failed."""
        cancelled = {
            *(
                job_id
                for (job_id,) in self._rows(
                    select(JOBS.c.id).filter_by(member_of=set_id, state=JobState.CANCELLED.value)
                )
            )
        }
        members = (
            seen.member
            for seen in self._seen(
                select(MEMBERS).where(MEMBERS.c.set_id == set_id), with_jobs=False
            )
        )
        return [
            replace(member, status=MemberStatus.FAILED, score=None)
            if member.job_id in cancelled
            else member
            for member in members
        ]

    def ranked(self, set_id: str, maximize: bool, limit: int) -> list[MemberObservation]:
        """Return the best members first."""
        score = MEMBERS.c.score
        order = (
            MEMBERS.c.rung.desc(),
            score.is_(None),
            score.desc() if maximize else score,
            MEMBERS.c.number,
        )
        return self._seen(
            select(MEMBERS).where(MEMBERS.c.set_id == set_id).order_by(*order).limit(limit),
            with_jobs=True,
        )

    def findings(self, set_id: str) -> Findings | None:
        found = self._rows(select(REPORTS).where(REPORTS.c.job_id == set_id))
        return (
            cast("Findings", decode_columns(REPORTS, name_columns(REPORTS, found[0]))["report"])
            if found
            else None
        )

    def save(
        self, job: Job, moves: ExperimentDecision, new: Sequence[tuple[Job, JobEvent]], fence: int
    ) -> None:
        """Save a decision.

        ``new``: the jobs of ``moves.starts``, with their first events. Raises VersionConflictError,
        LeaseLost.
        """
        started = [
            replace(start.member, job_id=made.id)
            for start, (made, _) in zip(moves.starts, new, strict=True)
        ]
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            guarded_update(connection, job, _STATUS)
            insert_events(connection, job, moves.events)
            sealed = (
                connection.execute(
                    select(SECRETS.c.sealed).where(SECRETS.c.job_id == job.id)
                ).scalar()
                if new
                else None
            )
            # The set outlives its members, and holds the references of their paths.
            for made, event in new:
                insert_job(
                    connection, made, event, sealed, list_named_references(made.spec, made.origin)
                )
            upsert(
                connection,
                MEMBERS,
                [
                    encode_row(MEMBERS, each) | {"set_id": job.id}
                    for each in (*moves.members, *started)
                ],
                ("set_id", "number"),
            )
            for job_id, stop_at in moves.promotions.items():
                connection.execute(
                    update(JOBS)
                    .where(JOBS.c.id == job_id)
                    .values(stop_at=stop_at, version=JOBS.c.version + 1)
                )
            if moves.cancels:
                _cancel_members(connection, job)
            if moves.findings is not None:
                connection.execute(
                    insert(REPORTS), {"job_id": job.id, "report": encode_json(moves.findings)}
                )
            add_notifications(
                connection, build_job_notifications(JobUpdate(job, None, tuple(moves.events)))
            )
            wake_servers(connection)

    def _seen(self, query: Any, with_jobs: bool) -> list[MemberObservation]:
        with read_transaction(self._engine) as connection:
            members = [
                _MEMBER.validate_python(name_columns(MEMBERS, columns))
                for columns in connection.execute(query)
            ]
            ids = [member.job_id for member in members] if with_jobs else []
            rows = connection.execute(select(JOBS).where(JOBS.c.id.in_(ids))).all() if ids else []
        jobs = {job.id: job for job in decode_readable_rows(Job, JOBS, rows)}
        return [MemberObservation(member, jobs.get(member.job_id)) for member in members]

    def _rows(self, query: Any) -> list[Any]:
        with read_transaction(self._engine) as connection:
            return list(connection.execute(query))


def take_over_members(connection: Connection, retry: Job) -> None:
    """Give the retry of a sweep the members of the original.

    Those without a result at the current rung run again.
    """
    assert retry.set_state is not None
    old = MEMBERS.c
    again = or_(
        old.status == MemberStatus.ACTIVE.value,
        and_(old.status == MemberStatus.FAILED.value, old.rung == retry.set_state.rung),
    )
    changed = {
        "set_id": literal(retry.id),
        "status": case((again, MemberStatus.DUE.value), else_=old.status),
    }
    copies = select(*(changed.get(column.name, column) for column in old)).where(
        old.set_id == retry.parent
    )
    connection.execute(insert(MEMBERS).from_select(old.keys(), copies))


def _cancel_members(connection: Connection, job: Job) -> None:
    own = JOBS.c.member_of == job.id
    suspended = JobState.SUSPENDED.value
    first = connection.execute(
        select(JOBS.c.id)
        .where(own, JOBS.c.state == suspended)
        .order_by(JOBS.c.created_at)
        .limit(CANCELS)
    ).scalars()
    others = and_(own, JOBS.c.state.in_([state for state in OPEN_STATES if state != suspended]))
    wanted = {"desired": DesiredJobState.CANCEL.value, "grace_s": job.grace_s, "forced": job.forced}
    is_new = or_(
        JOBS.c.desired != DesiredJobState.CANCEL.value,
        JOBS.c.forced.is_(False) if job.forced else false(),
    )
    for chosen in (JOBS.c.id.in_([*first]), others):
        connection.execute(
            update(JOBS).where(chosen, is_new).values(**wanted, version=JOBS.c.version + 1)
        )


def find_active_experiment(connection: Connection, job_id: str) -> str | None:
    """Return the id of a set that has not ended and has this member, or of a retry that has taken
    over members of this set.
    """
    listing = select(MEMBERS.c.set_id).join(JOBS, JOBS.c.id == MEMBERS.c.set_id)
    active = listing.where(MEMBERS.c.job_id == escape_column(job_id), JOBS.c.state.in_(OPEN_STATES))
    member = JOBS.alias("member")
    own = select(member.c.id).where(member.c.member_of == escape_column(job_id))
    retry = listing.where(MEMBERS.c.job_id.in_(own), MEMBERS.c.set_id != escape_column(job_id))
    found: str | None = (
        connection.execute(active.limit(1)).scalar() or connection.execute(retry.limit(1)).scalar()
    )
    return found
