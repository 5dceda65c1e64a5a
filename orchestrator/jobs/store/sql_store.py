"""Saves jobs in SQL.

Every public method is one transaction, so a state, its reason and its event are saved together or
not at all.

- A job's intent and status change only if its version is still the one that was read.
- A transaction first updates the job's row. That locks it, so a job's events get ids in the order
  of their commits.
- Saving the same report twice changes nothing.

A job's "intent" is what users want of it, such as a cancel. Its "status" is what the reconciler
decides, and an update is one such decision. "Sealed" means encrypted.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from secrets import token_hex
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import to_json
from sqlalchemy import (
    Connection,
    Engine,
    and_,
    bindparam,
    delete,
    exists,
    func,
    or_,
    select,
    text,
    update,
)

from orchestrator.accounts.principal import SERVER, Principal
from orchestrator.accounts.rules import UserLimits
from orchestrator.accounts.store import (
    SqlAccounts,
    SqlAudit,
    SqlProjects,
    add_entries,
    enforce_user_limits,
)
from orchestrator.costs.store import SqlCapacity, SqlCostLimits, SqlLedger, save_bookings
from orchestrator.database.engine import WriteProbe, read_transaction, write_transaction
from orchestrator.database.leases import guard_lease
from orchestrator.database.rows import (
    decode_row,
    encode_json,
    encode_row,
    escape_for_text_column,
    name_columns,
    require_readable,
)
from orchestrator.database.statements import (
    build_guarded_update,
    flag_abandoned,
    guarded_update,
    guarded_values,
    insert_events,
    insert_job,
    insert_new,
    record_check,
    upsert,
)
from orchestrator.database.tables import (
    ATTEMPTS,
    CHECKPOINTS,
    EVENTS,
    IDEMPOTENCY_KEYS,
    INCIDENTS,
    JOBS,
    META,
    SECRETS,
    STATUS,
)
from orchestrator.errors import KeyReusedError, RefusedError
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, Job, JobEvent, TrackedCheckpoint
from orchestrator.jobs.model.references import (
    DataReference,
    DependentJob,
    list_named_references,
)
from orchestrator.jobs.model.states import Stop
from orchestrator.jobs.store.folder_sizes import SqlFolderSizes
from orchestrator.jobs.store.job_lists import build_job_filters
from orchestrator.jobs.store.open_jobs import OpenJobCache
from orchestrator.jobs.store.queries import FINAL_STATES, OPEN_STATES, JobQueries
from orchestrator.jobs.store.references import (
    SqlReferences,
    find_job_dependents,
    lock_jobs,
    lock_sources,
    refuse_shared_pattern,
)
from orchestrator.nodes.store import SqlNodes
from orchestrator.notifications.rules import audit_preemptions, build_job_notifications
from orchestrator.notifications.store import SqlOutbox, add_notifications
from workers.contract.messages import CheckpointCheck, CheckpointRecord, Incident

_INTENT_COLUMNS = ("stop", "suspended_by", "cost_limit", STATUS)
_DECIDED_COLUMNS = (
    "state",
    "reason",
    "message",
    "stop",
    "attempt",
    "best_step",
    "checkpoint_step",
    "unreachable_since",
    "ended_at",
    "resumed_at",
    STATUS,
)
_BESIDES_RANKS = tuple(
    column.name for column in ATTEMPTS.columns if column.name not in ("job_id", "number", "ranks")
)

# This runs often, and building a statement takes longer than running it.
_UPDATE_ATTEMPT = update(ATTEMPTS).where(
    ATTEMPTS.c.job_id == bindparam("its_job"), ATTEMPTS.c.number == bindparam("its_number")
)
_STOP = TypeAdapter[Stop | None](Stop | None)


class SqlStore(JobQueries):
    """Jobs in SQLite or PostgreSQL.

    Thread-safe. ``engine`` comes from ``open_engine``; ``schema.upgrade_schema`` creates the
    tables.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine, SERVER)
        self._write_probe = WriteProbe(engine)
        self.capacity = SqlCapacity(engine)
        self.nodes = SqlNodes(engine)
        self.outbox = SqlOutbox(engine)
        self.ledger = SqlLedger(engine)
        self._open_jobs = OpenJobCache(engine)
        self.limits = SqlCostLimits(engine)
        self.references = SqlReferences(engine)
        self.folder_sizes = SqlFolderSizes(engine)
        self.accounts = SqlAccounts(engine)
        self.projects = SqlProjects(engine)
        self.audit = SqlAudit(engine)

    def queries(self, principal: Principal) -> JobQueries:
        """Return the queries for ``principal``, without a way to write."""
        return JobQueries(self._engine, principal)

    def close(self) -> None:
        """Close idle connections."""
        self._engine.dispose()

    # intent

    def add_job(
        self,
        job: Job,
        event: JobEvent,
        idempotency_key: str | None,
        body_hash: str,
        sealed: str | None = None,
        by_path: Collection[DataReference] = (),
        limits: UserLimits | None = None,
        principal: Principal = SERVER,
    ) -> tuple[Job, bool]:
        """Insert the job and return (job, True).

        Return (existing job, False) if ``idempotency_key`` has already made one, or if an equal
        retry is still active.

        ``sealed``: the job's encrypted secrets. ``by_path``: the data of other jobs
        that the paths in its spec lead to. Raises KeyReusedError, and like ``lock_sources``,
        ``refuse_shared_pattern`` and ``enforce_user_limits``.
        """
        references = {*list_named_references(job.spec, job.origin), *by_path}
        with write_transaction(self._engine) as connection:
            # Keep the data that the job needs from being deleted meanwhile.
            lock_sources(connection, references, job)
            active_retry = _find_active_retry(connection, job)
            # A new key is linked to the job that this request returns, even if that is the active
            # retry.
            existing = (
                self._claim_idempotency_key(
                    connection, active_retry or job, idempotency_key, body_hash
                )
                or active_retry
            )
            if existing is not None:
                return existing, False
            refuse_shared_pattern(connection, job.spec, principal)
            if limits is not None:
                enforce_user_limits(connection, job, limits)
            insert_job(connection, job, event, sealed, references)
        return job, True

    def begin_delete(self, job_id: str, now: float) -> list[DependentJob]:
        """Mark the job as being deleted.

        If other jobs still need its data, return them and change nothing. Raises RefusedError
        ``checkpoint_pinned``.
        """
        with write_transaction(self._engine) as connection:
            lock_jobs(connection, [job_id])
            dependents = find_job_dependents(connection, job_id)
            if dependents:
                return dependents
            _refuse_pinned(connection, job_id)
            connection.execute(update(JOBS).where(JOBS.c.id == job_id).values(deleting_at=now))
        return []

    def _claim_idempotency_key(
        self, connection: Connection, job: Job, key: str | None, body_hash: str
    ) -> Job | None:
        """Return the job that an earlier request with this key made.

        Else link a new key to ``job`` and return None. Raises KeyReusedError.
        """
        if key is None:
            return None
        columns = {
            "key": key,
            "body_hash": body_hash,
            "job_id": job.id,
            "created_at": job.created_at,
        }
        if insert_new(connection, IDEMPOTENCY_KEYS, [columns], ("key",)):
            return None
        return self._read_job_of_key(connection, key, body_hash)

    def job_of_key(self, key: str, body_hash: str) -> Job | None:
        """Return the job that an idempotency key made. Raises KeyReusedError for another body."""
        with read_transaction(self._engine) as connection:
            return self._read_job_of_key(connection, key, body_hash)

    def _read_job_of_key(self, connection: Connection, key: str, body_hash: str) -> Job | None:
        row = connection.execute(
            select(IDEMPOTENCY_KEYS.c.body_hash, JOBS)
            .join(JOBS, JOBS.c.id == IDEMPOTENCY_KEYS.c.job_id)
            .where(IDEMPOTENCY_KEYS.c.key == key)
        ).first()
        if row is None:
            return None
        stored_hash, *job_columns = row
        if stored_hash != body_hash:
            raise KeyReusedError(
                f"Idempotency-Key: {key!r} was already used with a different body; "
                "use a new key for a new job"
            )
        return decode_row(Job, JOBS, name_columns(JOBS, job_columns))

    def save_intent(
        self, job: Job, *events: JobEvent, with_spec: bool = False, sealed: str | None = None
    ) -> Job:
        """Save what a user wants of a job, such as a cancel, with its events. Return the job.

        ``with_spec``: save its spec too. ``sealed``: new encrypted secrets. Raises
        VersionConflictError if ``job.version`` is outdated.
        """
        column_names = (*_INTENT_COLUMNS, "spec") if with_spec else _INTENT_COLUMNS
        with write_transaction(self._engine) as connection:
            saved = guarded_update(connection, job, column_names)
            if sealed is not None:
                upsert(connection, SECRETS, [{"job_id": job.id, "sealed": sealed}], ("job_id",))
            insert_events(connection, job, events)
        return saved

    def cancel_labeled(
        self,
        labels: dict[str, str],
        project: str,
        stop: Stop,
        event: JobEvent,
    ) -> list[str]:
        """Request the cancel of a project's active jobs with all ``labels``. Return their ids.

        Jobs that have the request already are left alone, unless it is forced now. Each job gets a
        copy of ``event``.
        """
        matching = (
            select(JOBS.c.id, JOBS.c.stop)
            .where(*build_job_filters(None, labels, "", project))
            .where(JOBS.c.state.in_(OPEN_STATES))
            .order_by(JOBS.c.created_at, JOBS.c.id)  # the reconciler locks rows in this order too
            .with_for_update()
        )
        request = (
            update(JOBS)
            .where(JOBS.c.id == bindparam("job"))
            .values(stop=encode_json(stop), version=JOBS.c.version + 1)
        )
        with write_transaction(self._engine) as connection:
            job_ids = [
                job_id
                for job_id, old in connection.execute(matching)
                if stop.outranks(_STOP.validate_json(old))
            ]
            if job_ids:
                connection.execute(request, [{"job": job_id} for job_id in job_ids])
                events = [encode_row(EVENTS, replace(event, job_id=job_id)) for job_id in job_ids]
                insert_new(connection, EVENTS, events, ("job_id", "source", "source_seq"))
        return job_ids

    def add_event(self, job: Job, event: JobEvent) -> bool:
        """Add an event to a job, and increment its version. Return False if the job is deleted.

        ``job`` may be outdated, because none of its fields are saved.
        """
        increment = update(JOBS).where(JOBS.c.id == job.id).values(version=JOBS.c.version + 1)
        with write_transaction(self._engine) as connection:
            if not connection.execute(increment).rowcount:
                return False
            insert_events(connection, job, [event])
        return True

    # status

    def save_update(self, update: JobUpdate, fence: int) -> Job:
        """Save one decision and return the job with its new version.

        ``fence`` belongs to the server that decided. Raises VersionConflictError if the job has
        changed since ``update.job.version``, LeaseLost if another server took over, and
        UnreadableRecordError if a record could not be read back.
        """
        if not update.changed:
            return update.job
        # A job's report can hold anything. Write no record that we could not read back.
        _require_readable(update)
        attempt_row = _encode_attempt(update)
        with write_transaction(self._engine) as connection:
            guard_lease(connection, fence)
            saved = guarded_update(connection, update.job, _DECIDED_COLUMNS)
            if update.attempt is not None:
                _save_attempt(connection, update.attempt, attempt_row, update.same_ranks)
            insert_events(connection, update.job, update.events)
            # Keep only the last record for each key, here and for the checkpoints.
            incidents = {
                incident.key: encode_row(INCIDENTS, incident) for incident in update.incidents
            }
            upsert(
                connection,
                INCIDENTS,
                list(incidents.values()),
                ("job_id", "attempt", "generation", "number"),
            )
            checkpoints = {
                record.url: encode_row(CHECKPOINTS, record) for record in update.checkpoints
            }
            upsert(connection, CHECKPOINTS, list(checkpoints.values()), ("url",))
            # Mark the checkpoints that a rollback has left behind.
            flag_abandoned(connection, update.job)
            for check in update.checks:
                record_check(connection, update.job.id, check)
            # Add the time that the attempt has held its nodes to the ledger.
            save_bookings(connection, update)
            add_notifications(connection, build_job_notifications(update))
            add_entries(connection, audit_preemptions(update))
            if update.pruned:
                pruned = CHECKPOINTS.c.url.in_(
                    [escape_for_text_column(url) for url in update.pruned]
                )
                connection.execute(
                    delete(CHECKPOINTS).where(CHECKPOINTS.c.job_id == update.job.id, pruned)
                )
        return saved

    def save_explanations(self, jobs: Sequence[Job], fence: int) -> None:
        """Save why each job waits, all in one transaction.

        Jobs that have changed since they were read are skipped. Raises LeaseLost.
        """
        if jobs:
            with write_transaction(self._engine) as connection:
                guard_lease(connection, fence)
                connection.execute(
                    build_guarded_update(_DECIDED_COLUMNS),
                    [guarded_values(job, _DECIDED_COLUMNS) for job in jobs],
                )

    # the records that the control loop and retention work on

    def open_jobs(self) -> tuple[list[Job], dict[str, Attempt]]:
        """Return jobs that the reconciler still handles, oldest first, and their newest attempts.

        Logs and skips unreadable rows.
        """
        return self._open_jobs.read()

    def sealed(self, job_id: str) -> str | None:
        """Return the job's sealed secrets. None if it has none."""
        with read_transaction(self._engine) as connection:
            sealed: str | None = connection.execute(
                select(SECRETS.c.sealed).where(SECRETS.c.job_id == escape_for_text_column(job_id))
            ).scalar()
        return sealed

    def ended_before(self, moment: float) -> list[str]:
        """Return the ids of jobs that ended before the Unix time ``moment``, oldest first.

        Jobs with pinned checkpoints are left out. So are jobs with an event since ``moment``,
        because their end may have been reported late or with a wrong clock.
        """
        pinned = select(CHECKPOINTS.c.job_id).where(CHECKPOINTS.c.pinned_at.is_not(None))
        has_later_event = exists().where(EVENTS.c.job_id == JOBS.c.id, EVENTS.c.at >= moment)
        query = select(JOBS.c.id).where(
            JOBS.c.state.in_(FINAL_STATES),
            JOBS.c.ended_at < moment,
            JOBS.c.id.not_in(pinned),
            ~has_later_event,
        )
        return [job.id for job in self._rows(query.order_by(JOBS.c.ended_at))]

    def being_deleted(self) -> list[str]:
        """Return ids of jobs whose deletion has begun but not finished, oldest first."""
        query = (
            select(JOBS.c.id).where(JOBS.c.deleting_at.is_not(None)).order_by(JOBS.c.deleting_at)
        )
        return [job.id for job in self._rows(query)]

    def checkpoint_urls(self, job_id: str) -> set[str]:
        """Return the URLs of all listed checkpoints of a job."""
        return {
            url
            for (url,) in self._rows(
                select(CHECKPOINTS.c.url).where(
                    CHECKPOINTS.c.job_id == escape_for_text_column(job_id)
                )
            )
        }

    def relist(self, job_id: str, new: Sequence[CheckpointRecord], gone: Collection[str]) -> None:
        """Update a job's list of checkpoints, and advance its ``checkpoint_step``.

        ``new``: the checkpoints to add, oldest first. ``gone``: the URLs of those to remove.
        """
        require_readable(TrackedCheckpoint, CHECKPOINTS, new)
        # 0 if no new checkpoint is usable. ``checkpoint_step`` then stays as it is.
        newest_step = max((record.step for record in new if not record.ruined), default=0)
        is_job = JOBS.c.id == escape_for_text_column(job_id)
        is_behind = or_(JOBS.c.checkpoint_step.is_(None), JOBS.c.checkpoint_step < newest_step)
        with write_transaction(self._engine) as connection:
            if (
                connection.execute(select(JOBS.c.id).where(is_job).with_for_update()).first()
                is None
            ):
                return  # the job was deleted
            upsert(
                connection,
                CHECKPOINTS,
                [encode_row(CHECKPOINTS, record) for record in new],
                ("url",),
            )
            is_gone = CHECKPOINTS.c.url.in_([escape_for_text_column(url) for url in gone])
            connection.execute(
                delete(CHECKPOINTS).where(
                    CHECKPOINTS.c.job_id == escape_for_text_column(job_id), is_gone
                )
            )
            if newest_step:
                connection.execute(
                    update(JOBS)
                    .where(is_job, is_behind)
                    .values(checkpoint_step=newest_step, version=JOBS.c.version + 1)
                )

    def save_check(self, job_id: str, check: CheckpointCheck) -> None:
        """Save the result of a checkpoint verification unless a later one is known."""
        with write_transaction(self._engine) as connection:
            record_check(connection, job_id, check)

    def save_pin(self, job_id: str, url: str, at: float | None) -> bool:
        """Save since when (Unix seconds) a checkpoint is pinned; None: not pinned.

        Return False if its job is already being deleted.
        """
        is_checkpoint = (
            CHECKPOINTS.c.job_id == escape_for_text_column(job_id),
            CHECKPOINTS.c.url == escape_for_text_column(url),
        )
        with write_transaction(self._engine) as connection:
            if job_id not in lock_jobs(connection, [job_id]):
                return False
            connection.execute(update(CHECKPOINTS).where(*is_checkpoint).values(pinned_at=at))
        return True

    def delete_job(self, job_id: str) -> None:
        """Delete a job with all its rows. Its usage stays."""
        is_job = JOBS.c.id == escape_for_text_column(job_id)
        with write_transaction(self._engine) as connection:
            connection.execute(delete(JOBS).where(is_job))

    def installation(self) -> str:
        """Return the id of the KeepStep installation that owns this database.

        The first call creates it.
        """
        with write_transaction(self._engine) as connection:
            insert_new(connection, META, [{"key": "installation", "value": token_hex(4)}], ("key",))
            return str(
                connection.execute(
                    select(META.c.value).where(META.c.key == "installation")
                ).scalar_one()
            )

    def storage(self) -> str | None:
        """Return the URL of the storage that the jobs use. None if no server has started yet."""
        with read_transaction(self._engine) as connection:
            url: str | None = connection.execute(
                select(META.c.value).where(META.c.key == "storage")
            ).scalar()
        return url

    def set_storage(self, url: str, before: str | None) -> None:
        """Save the storage that the jobs use.

        ``before``: its URL until all files moved to ``url``; None if no files moved.
        """
        with write_transaction(self._engine) as connection:
            upsert(connection, META, [{"key": "storage", "value": url}], ("key",))
            if before is not None:
                _rewrite_urls(connection, f"{before.rstrip('/')}/", f"{url.rstrip('/')}/")

    def ping(self) -> None:
        """Check the database. Raises Unavailable if it does not respond or has no tables."""
        with read_transaction(self._engine) as connection:
            connection.execute(text("SELECT 1 FROM meta LIMIT 1"))

    def writable(self) -> bool:
        """Return whether the database accepted a write within the last second."""
        return self._write_probe.writable()


def _require_readable(update: JobUpdate) -> None:
    require_readable(Job, JOBS, [update.job])
    require_readable(JobEvent, EVENTS, update.events)
    require_readable(Incident, INCIDENTS, update.incidents)
    require_readable(TrackedCheckpoint, CHECKPOINTS, update.checkpoints)


def _encode_attempt(update: JobUpdate) -> dict[str, Any]:
    """Return the attempt's row, without ranks that are stored already.

    Raises UnreadableRecordError.
    """
    if update.attempt is None:
        return {}
    attempt = replace(update.attempt, ranks=()) if update.same_ranks else update.attempt
    (row,) = require_readable(Attempt, ATTEMPTS, [attempt])
    return row


def _save_attempt(
    connection: Connection, attempt: Attempt, columns: dict[str, Any], same_ranks: bool
) -> None:
    """Write an attempt's row. ``same_ranks``: skip its large column of ranks, which is stored."""
    if same_ranks:
        keys = {"its_job": escape_for_text_column(attempt.job_id), "its_number": attempt.number}
        values = {name: columns[name] for name in _BESIDES_RANKS}
        if connection.execute(_UPDATE_ATTEMPT, values | keys).rowcount:
            return
        columns = encode_row(ATTEMPTS, attempt)  # it has no row yet, so the ranks are needed
    upsert(connection, ATTEMPTS, [columns], ("job_id", "number"))


def _find_active_retry(connection: Connection, job: Job) -> Job | None:
    """Return an active retry with the same parent, origin and spec as ``job``.

    None if there is none, or ``job`` is not a retry.
    """
    if job.parent is None:
        return None
    columns = encode_row(JOBS, job, ("parent", "origin"))
    siblings = and_(
        JOBS.c.parent == columns["parent"],
        JOBS.c.origin == columns["origin"],
        JOBS.c.state.in_(OPEN_STATES),
    )
    rows = connection.execute(select(JOBS).where(siblings).order_by(JOBS.c.created_at)).all()
    retries = (decode_row(Job, JOBS, name_columns(JOBS, columns)) for columns in rows)
    return next((retry for retry in retries if retry.spec == job.spec), None)


def _refuse_pinned(connection: Connection, job_id: str) -> None:
    """Raise RefusedError ``checkpoint_pinned`` if a job has a pin."""
    is_pinned = CHECKPOINTS.c.pinned_at.is_not(None)
    steps = sorted(
        connection.scalars(
            select(CHECKPOINTS.c.step).where(CHECKPOINTS.c.job_id == job_id, is_pinned)
        )
    )
    if steps:
        raise RefusedError(
            "checkpoint_pinned",
            f"job {job_id} has pinned checkpoints (steps {', '.join(map(str, steps))}); "
            "unpin them first",
        )


def _rewrite_urls(connection: Connection, old_prefix: str, new_prefix: str) -> None:
    """Point the URLs of checkpoints, and of the origins of jobs, to a storage's new place."""
    connection.execute(
        update(CHECKPOINTS)
        .where(CHECKPOINTS.c.url.startswith(old_prefix, autoescape=True))
        .values(url=func.replace(CHECKPOINTS.c.url, old_prefix, new_prefix))
    )
    # A job's origin, the checkpoint that it started from, is stored as JSON text. Encode each
    # prefix the same way, but drop its closing quote, so that it matches the start of a URL.
    old_json = '"url":' + to_json(old_prefix).decode().removesuffix('"')
    new_json = '"url":' + to_json(new_prefix).decode().removesuffix('"')
    connection.execute(
        update(JOBS)
        .where(JOBS.c.origin.contains(old_json, autoescape=True))
        .values(origin=func.replace(JOBS.c.origin, old_json, new_json))
    )
    # Specs name the uploads of release 0.3 by their paths.
    old_json = to_json(f"{old_prefix}uploads/").decode().removesuffix('"')
    new_json = to_json(f"{new_prefix}uploads/").decode().removesuffix('"')
    connection.execute(
        update(JOBS)
        .where(JOBS.c.spec.contains(old_json, autoescape=True))
        .values(spec=func.replace(JOBS.c.spec, old_json, new_json))
    )
