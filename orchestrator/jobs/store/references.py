"""The table of references. Whatever removes or damages data asks it first.

A reference records that a job needs some data. Its ``source`` is another job's id or a
bundle of code. A job's "dependents" are the jobs with a reference to it that still holds.

- A row stays as long as its job. Whether it still holds follows from the job's state, so nothing
  has to release it.
- A submit and a removal lock the same source before they look. So one of them sees the other.
"""

import posixpath
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from pydantic import TypeAdapter
from sqlalchemy import ColumnElement, Connection, Engine, and_, func, or_, select, update

from keepstep.snapshot.checkpoint_format import parse_folder_name
from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import Principal
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.rows import decode_columns, escape_for_text_column
from orchestrator.database.tables import CHECKPOINTS, JOBS, REFERENCES
from orchestrator.errors import RefusedError, SourceDeletedError
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.references import (
    ALL_CHECKPOINTS,
    DataReference,
    DependentJob,
    ReferenceKind,
    explain_missing_pin,
    explain_pruned_folder,
    explain_shared_pattern,
    find_pattern_holder,
    find_shared_pattern,
)
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JOB_ID, JobSpec
from orchestrator.jobs.store.queries import FINAL_STATES

_PATTERN_LOCK_KEY = 0x6B656572  # arbitrary
DELETED = "a user has begun to delete it"  # as the problem of a checkpoint
_ACTIVE = JOBS.c.state.not_in(FINAL_STATES)
_STILL_HOLDS = or_(
    and_(
        REFERENCES.c.kind == ReferenceKind.START_FROM.value,
        _ACTIVE,
        JOBS.c.checkpoint_step.is_(None),
    ),
    and_(REFERENCES.c.kind == ReferenceKind.INPUT.value, _ACTIVE),
    REFERENCES.c.kind.in_([ReferenceKind.STORAGE.value, ReferenceKind.BUNDLE.value]),
)
# Whether another job needs the data of a row of ``JOBS``.
IS_NEEDED = JOBS.c.id.in_(
    select(REFERENCES.c.source).join(JOBS).where(_STILL_HOLDS).correlate(None)
)


@dataclass(frozen=True)
class JobDefinition:
    """The columns of a job that its reports cannot make unreadable."""

    id: str
    project: str
    spec: JobSpec


_DEFINITION = TypeAdapter(JobDefinition)


class SqlReferences:
    """Stores which job needs which data.

    Every method is one transaction. Thread-safe. Raises Unavailable.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def read_definitions(self, job_ids: Collection[str]) -> list[JobDefinition]:
        """Return those of the jobs that exist and have a readable spec."""
        if not job_ids:
            return []
        query = select(*JOBS.c["id", "project", "spec"]).where(JOBS.c.id.in_(job_ids))
        with read_transaction(self._engine) as connection:
            rows = connection.execute(query).mappings().all()
        return [job for columns in rows if (job := _parse_definition(dict(columns)))]

    def refuse_shared_pattern(self, spec: JobSpec, principal: Principal) -> None:
        with read_transaction(self._engine) as connection:
            refuse_shared_pattern(connection, spec, principal)

    def list_needed_bundles(self) -> set[str]:
        query = select(REFERENCES.c.source).filter_by(kind=ReferenceKind.BUNDLE.value).distinct()
        with read_transaction(self._engine) as connection:
            return set(connection.scalars(query))

    def find_checkpoint_dependents(self, job_id: str, url: str) -> list[DependentJob]:
        with read_transaction(self._engine) as connection:
            return _find_dependents(connection, _names_checkpoint(job_id, url))

    def begin_checkpoint_deletion(self, job_id: str) -> tuple[list[str], list[DependentJob]]:
        """Mark a job's checkpoints without a pin, so that no new job relies on them.

        Return their URLs, and the jobs that need any. If there are such jobs, change nothing.
        """
        unpinned = {"job_id": job_id, "pinned_at": None}
        with write_transaction(self._engine) as connection:
            lock_jobs(connection, [job_id])
            urls = list(connection.scalars(select(CHECKPOINTS.c.url).filter_by(**unpinned)))
            names = [ALL_CHECKPOINTS, *map(posixpath.basename, urls)]
            needs_one = and_(REFERENCES.c.source == job_id, REFERENCES.c.checkpoint.in_(names))
            dependents = _find_dependents(connection, needs_one)
            if not dependents:
                connection.execute(
                    update(CHECKPOINTS).filter_by(**unpinned).values(problem=DELETED)
                )
        return urls, dependents

    def begin_unpin(self, job_id: str, url: str) -> list[DependentJob]:
        """Mark a checkpoint as unpinned, so that no new job relies on its pin.

        If jobs need it, return them and change nothing.
        """
        with write_transaction(self._engine) as connection:
            lock_jobs(connection, [job_id])
            dependents = _find_dependents(connection, _names_checkpoint(job_id, url))
            if not dependents:
                connection.execute(
                    update(CHECKPOINTS)
                    .filter_by(job_id=job_id, url=escape_for_text_column(url))
                    .values(pinned_at=None)
                )
        return dependents


def _parse_definition(columns: Mapping[str, Any]) -> JobDefinition | None:
    try:
        return _DEFINITION.validate_python(decode_columns(JOBS, columns))
    except ValueError:
        return None


def lock_jobs(connection: Connection, job_ids: Collection[str]) -> set[str]:
    """Lock jobs until the transaction ends.

    Return those that are neither deleted nor being deleted.
    """
    if not job_ids:
        return set()
    query = select(JOBS.c.id, JOBS.c.deleting_at).where(JOBS.c.id.in_(job_ids))
    jobs = connection.execute(query.order_by(JOBS.c.id).with_for_update())
    return {job.id for job in jobs if job.deleting_at is None}


def lock_sources(connection: Connection, references: Collection[DataReference], job: Job) -> None:
    """Lock the data that a new job needs until the transaction ends, and check that it stays.

    Raises SourceDeletedError if a job that it needs or retries is deleted. Raises InvalidSpecError
    if a needed checkpoint may be pruned.
    """
    sources = sorted({reference.source for reference in references})
    job_ids = {source for source in sources if JOB_ID.fullmatch(source)}
    if job.parent is not None:
        job_ids.add(job.parent)
    missing = job_ids - lock_jobs(connection, job_ids)
    if missing:
        raise SourceDeletedError(
            f"job {min(missing)} was deleted, with its checkpoints and outputs"
        )
    awaited = {after.job for after in job.spec.after}
    for reference in references:
        _refuse_deleted(connection, reference)
        _require_pin(connection, reference)
        # A pin cannot protect a whole folder of checkpoints. Its job must have ended, unless the
        # new job waits for that end.
        if reference.checkpoint == ALL_CHECKPOINTS and reference.source not in awaited:
            _require_ended(connection, reference)


def refuse_shared_pattern(connection: Connection, spec: JobSpec, principal: Principal) -> None:
    """Raise RefusedError ``checkpoint_in_use`` if an active job resumes from the same files."""
    if find_shared_pattern(spec) is None:
        return
    if connection.dialect.name == "postgresql":  # SQLite has only one writer anyway
        connection.execute(select(func.pg_advisory_xact_lock(_PATTERN_LOCK_KEY)))
    # Decode only the specs that may have a pattern, or link a chain through ``after``.
    is_relevant = or_(JOBS.c.spec.contains('"when"'), JOBS.c.spec.contains('"job"'))
    query = select(*JOBS.c["id", "project", "spec"]).where(_ACTIVE, is_relevant)
    rows = connection.execute(query).mappings()
    jobs = {job.id: job for columns in rows if (job := _parse_definition(dict(columns)))}
    if holder := find_pattern_holder(spec, {job.id: job.spec for job in jobs.values()}):
        is_visible = principal.may(Permission.VIEW, jobs[holder].project)
        text = explain_shared_pattern(holder if is_visible else None)
        raise RefusedError("checkpoint_in_use", text, "restart.resume.when")


def _refuse_deleted(connection: Connection, reference: DataReference) -> None:
    """Raise SourceDeletedError if a reference needs a checkpoint that is being deleted."""
    query = select(CHECKPOINTS.c.url).filter_by(job_id=reference.source, problem=DELETED)
    names = set(map(posixpath.basename, connection.scalars(query))) if reference.checkpoint else ()
    if names and reference.checkpoint in (ALL_CHECKPOINTS, *names):
        raise SourceDeletedError(f"the checkpoints of job {reference.source} are being deleted")


def _require_ended(connection: Connection, reference: DataReference) -> None:
    """Raise InvalidSpecError if the referenced job is active, so it may prune its checkpoints."""
    state = connection.scalar(select(JOBS.c.state).filter_by(id=reference.source))
    if state not in FINAL_STATES:
        raise InvalidSpecError(
            FieldError(reference.kind.value, explain_pruned_folder(reference.source, str(state)))
        )


def _require_pin(connection: Connection, reference: DataReference) -> None:
    """Raise InvalidSpecError if a reference names an unpinned checkpoint of an active job.

    An active job deletes its old checkpoints without asking the database, and spares those that
    are pinned. So only a pin protects such a checkpoint. While the reference holds, unpinning the
    checkpoint is refused.
    """
    parsed = parse_folder_name(reference.checkpoint)
    if parsed is None:  # it names no single checkpoint
        return
    job_id = reference.source
    step, _, _ = parsed
    state = connection.scalar(select(JOBS.c.state).filter_by(id=job_id))
    pinned_urls = connection.scalars(
        select(CHECKPOINTS.c.url)
        .filter_by(job_id=job_id)
        .where(CHECKPOINTS.c.pinned_at.is_not(None))
    ).all()
    if state not in FINAL_STATES and reference.checkpoint not in map(
        posixpath.basename, pinned_urls
    ):
        raise InvalidSpecError(
            FieldError(reference.kind.value, explain_missing_pin(job_id, str(state), step))
        )


def find_job_dependents(connection: Connection, job_id: str) -> list[DependentJob]:
    """Return the jobs that need data of a job."""
    return _find_dependents(connection, REFERENCES.c.source == job_id)


def _names_checkpoint(job_id: str, url: str) -> ColumnElement[bool]:
    """Return the SQL condition for references to the job's checkpoint at ``url``."""
    return and_(
        REFERENCES.c.source == job_id,
        REFERENCES.c.checkpoint == escape_for_text_column(posixpath.basename(url)),
    )


def _find_dependents(connection: Connection, condition: ColumnElement[bool]) -> list[DependentJob]:
    """Return the jobs that have a reference that meets ``condition`` and still holds."""
    query = (
        select(JOBS.c.id, JOBS.c.project, REFERENCES.c.kind)
        .join(REFERENCES)
        .where(condition, _STILL_HOLDS)
    )
    rows = connection.execute(query.order_by(JOBS.c.id, REFERENCES.c.kind))
    return [DependentJob(job_id, project, ReferenceKind(kind)) for job_id, project, kind in rows]
