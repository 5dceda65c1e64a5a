"""The table of what each job's folder holds."""

from sqlalchemy import Engine, and_, exists, func, or_, select

from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import Principal
from orchestrator.database.engine import read_transaction, write_transaction
from orchestrator.database.statements import upsert
from orchestrator.database.tables import CHECKPOINTS, FOLDER_SIZES, JOBS
from orchestrator.jobs.model.storage_use import FolderSize, JobFilter, StoredJob
from orchestrator.jobs.store.job_lists import build_job_filters
from orchestrator.jobs.store.references import IS_NEEDED, lock_jobs

ACTIVE_EVERY_S = 600.0
AFTER_SAVE_S = 30.0  # the shortest time between two measurements of a job that saves
SETTLE_S = 30.0  # after a job's end, in which its nodes may still write logs
_HAS_PIN = exists().where(CHECKPOINTS.c.job_id == JOBS.c.id, CHECKPOINTS.c.pinned_at.is_not(None))


class SqlFolderSizes:
    """Every method is one transaction. Thread-safe. Raises Unavailable."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def list_jobs(self, wanted: JobFilter, principal: Principal) -> list[StoredJob]:
        """Return the jobs that ``principal`` may view, the largest first."""
        conditions = build_job_filters(wanted.state, wanted.labels, "", wanted.project, wanted.user)
        if wanted.job_id:
            conditions.append(JOBS.c.id == wanted.job_id)
        if wanted.ended_before is not None:
            conditions.append(JOBS.c.ended_at < wanted.ended_before)
        projects = principal.list_permitted_projects(Permission.VIEW)
        if projects is not None:
            conditions.append(JOBS.c.project.in_(sorted(projects)))
        checkpoints, others = (
            func.coalesce(FOLDER_SIZES.c[name], 0) for name in FolderSize._fields
        )
        facts = JOBS.c["id", "name", "project", "user", "state", "ended_at"]
        query = (
            select(*facts, FOLDER_SIZES.c.measured_at, _HAS_PIN, IS_NEEDED, checkpoints, others)
            .outerjoin_from(JOBS, FOLDER_SIZES)
            .where(*conditions)
            .order_by((checkpoints + others).desc(), JOBS.c.id)
        )
        with read_transaction(self._engine) as connection:
            return [*map(StoredJob._make, connection.execute(query))]

    def list_outdated(self, now: float) -> list[str]:
        """Return the ids of the jobs whose folders are due to be measured, the newest first."""
        measured_at = FOLDER_SIZES.c.measured_at
        is_active = JOBS.c.ended_at.is_(None)
        has_saved_since = exists().where(
            CHECKPOINTS.c.job_id == JOBS.c.id, CHECKPOINTS.c.committed_at > measured_at
        )
        is_outdated = or_(
            measured_at.is_(None),
            measured_at < JOBS.c.ended_at + SETTLE_S,
            and_(is_active, measured_at < now - ACTIVE_EVERY_S),
            and_(is_active, measured_at < now - AFTER_SAVE_S, has_saved_since),
        )
        query = select(JOBS.c.id).outerjoin(FOLDER_SIZES).where(JOBS.c.attempt > 0, is_outdated)
        with read_transaction(self._engine) as connection:
            return list(connection.scalars(query.order_by(JOBS.c.created_at.desc())))

    def save(self, job_id: str, size: FolderSize, measured_at: float) -> None:
        with write_transaction(self._engine) as connection:
            if lock_jobs(connection, [job_id]):
                row = {"job_id": job_id, "measured_at": measured_at, **size._asdict()}
                upsert(connection, FOLDER_SIZES, [row], ("job_id",))
