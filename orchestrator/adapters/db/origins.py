"""Queries about jobs that need another job's checkpoint or output. They protect the source from deletion and find duplicate retries."""

from __future__ import annotations

from sqlalchemy import Connection, and_, select

from orchestrator.adapters.db.pages import named
from orchestrator.adapters.db.rows import clean, row, value
from orchestrator.adapters.db.tables import JOBS, MEMBERS
from orchestrator.core.model import Job
from orchestrator.core.spec import JOB_ID
from orchestrator.core.spec_inputs import JobOutput
from orchestrator.core.states import JobState
from orchestrator.errors import Gone

_OPEN = sorted(state.value for state in JobState if not state.final)
_MEMBER = JOBS.alias("member")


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


def readers_of(connection: Connection, job_id: str) -> list[str]:
    """Return ids of active jobs that read an output of a job, or of the sweep that it has won."""
    won = select(JOBS.c.id).where(JOBS.c.state.in_(_OPEN), JOBS.c.chain.contains(f':"{clean(job_id)}"', autoescape=True))
    return sorted({*active_with(connection, f'{{"job":"{job_id}","output":'), *connection.execute(won).scalars()})


def active_set_with(connection: Connection, job_id: str) -> str | None:
    """Return the id of a set that has not ended and has this member, or of a retry that has taken over members of this set."""
    listing = select(MEMBERS.c.set_id).join(JOBS, JOBS.c.id == MEMBERS.c.set_id)
    active = listing.where(MEMBERS.c.job_id == clean(job_id), JOBS.c.state.in_(_OPEN))
    own = select(_MEMBER.c.id).where(_MEMBER.c.member_of == clean(job_id))
    retry = listing.where(MEMBERS.c.job_id.in_(own), MEMBERS.c.set_id != clean(job_id))
    found: str | None = connection.execute(active.limit(1)).scalar() or connection.execute(retry.limit(1)).scalar()
    return found


def members_in_use(connection: Connection, set_id: str) -> list[str]:
    """Return the members of a set that active jobs mention, for example as the source of an input or a checkpoint."""
    members = set(connection.execute(select(JOBS.c.id).where(JOBS.c.member_of == clean(set_id))).scalars())
    active = select(JOBS.c.spec, JOBS.c.origin, JOBS.c.chain).where(JOBS.c.state.in_(_OPEN))
    return sorted(members & {each for texts in connection.execute(active) for each in JOB_ID.findall(" ".join(texts))}) if members else []


def waiting_for_checkpoint_of(connection: Connection, job_id: str) -> list[str]:
    """Return ids of active jobs that may still read a checkpoint of ``job_id``."""
    from_here = JOBS.c.origin.contains(f'"job_id":"{clean(job_id)}"', autoescape=True)
    waiting = select(JOBS.c.id).where(JOBS.c.state.in_(_OPEN), JOBS.c.checkpoint_step.is_(None), from_here)
    return sorted(connection.execute(waiting).scalars())
