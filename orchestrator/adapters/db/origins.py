"""Queries about jobs that need another job's checkpoint or output. They protect the source from deletion and find duplicate retries."""

from __future__ import annotations

from sqlalchemy import Connection, and_, select

from orchestrator.adapters.db.pages import named
from orchestrator.adapters.db.rows import clean, row, value
from orchestrator.adapters.db.tables import JOBS
from orchestrator.core.model import Job
from orchestrator.core.spec_inputs import JobOutput
from orchestrator.core.states import JobState
from orchestrator.errors import Gone

_OPEN = sorted(state.value for state in JobState if not state.final)


def lock_sources(connection: Connection, job: Job) -> None:
    """Lock the jobs that ``job`` starts from until the transaction ends. Raises Gone if one is deleted or being deleted."""
    producers = [source.job for source in job.spec.inputs.values() if isinstance(source, JobOutput)]
    needed = sorted({job_id for job_id in (job.parent, job.origin and job.origin.job_id, *producers) if job_id})
    if not needed:
        return
    locked = select(JOBS.c.id, JOBS.c.deleting_at).where(JOBS.c.id.in_(needed)).order_by(JOBS.c.id).with_for_update()
    kept = {found.id for found in connection.execute(locked) if found.deleting_at is None}
    if missing := [job_id for job_id in needed if job_id not in kept]:
        raise Gone(f"job {missing[0]} was deleted, with its checkpoints and outputs")


def active_retry(connection: Connection, job: Job) -> Job | None:
    """Return an active retry with the same parent, origin and spec as ``job``. None if there is none, or ``job`` is not a retry."""
    if job.parent is None:
        return None
    columns = row(JOBS, job, ("parent", "origin"))
    siblings = and_(JOBS.c.parent == columns["parent"], JOBS.c.origin == columns["origin"], JOBS.c.state.in_(_OPEN))
    found = connection.execute(select(JOBS).where(siblings).order_by(JOBS.c.created_at)).all()
    retries = (value(Job, JOBS, named(JOBS, columns)) for columns in found)
    return next((retry for retry in retries if retry.spec == job.spec), None)


def active_with(connection: Connection, text: str) -> list[str]:
    """Return ids of active jobs whose spec contains ``text``, a piece of compact JSON."""
    found = select(JOBS.c.id).where(JOBS.c.state.in_(_OPEN), JOBS.c.spec.contains(clean(text), autoescape=True))
    return sorted(connection.execute(found).scalars())


def waiting_for_checkpoint_of(connection: Connection, job_id: str) -> list[str]:
    """Return ids of active jobs that may still read a checkpoint of ``job_id``."""
    from_here = JOBS.c.origin.contains(f'"job_id":"{clean(job_id)}"', autoescape=True)
    waiting = select(JOBS.c.id).where(JOBS.c.state.in_(_OPEN), JOBS.c.checkpoint_step.is_(None), from_here)
    return sorted(connection.execute(waiting).scalars())
