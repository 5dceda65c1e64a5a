"""What people can ask about jobs and their history.

A cursor marks the end of a page, and ``after`` takes the cursor from the previous page.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from pydantic import TypeAdapter
from sqlalchemy import (
    Connection,
    Engine,
    Executable,
    Row,
    Table,
    bindparam,
    case,
    exists,
    func,
    or_,
    select,
)

from keepstep.protocol.reasons import LOG_REASONS, WARNINGS
from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import Principal
from orchestrator.database.engine import read_transaction
from orchestrator.database.rows import (
    decode_cursor,
    decode_readable_rows,
    decode_row,
    encode_cursor,
    escape_for_text_column,
    name_columns,
    select_without,
)
from orchestrator.database.tables import (
    ATTEMPTS,
    CHECKPOINTS,
    EVENTS,
    INCIDENTS,
    JOBS,
    LABELS,
)
from orchestrator.errors import RefusedError
from orchestrator.jobs.model.entities import (
    Attempt,
    AwaitedJob,
    Job,
    JobEvent,
    JobMetrics,
    TrackedCheckpoint,
)
from orchestrator.jobs.model.states import FINAL, AttemptState, JobState
from orchestrator.jobs.store.job_lists import build_job_filters, read_job_metrics, read_job_page
from orchestrator.nodes.rules.gpu_use import GpuSample
from orchestrator.nodes.store import read_samples
from workers.contract.messages import Incident, NodePlace

IDS_PER_QUERY = 10_000  # databases limit the number of parameters
FINAL_STATES = sorted(state.value for state in FINAL)
OPEN_STATES = sorted(state.value for state in JobState if not state.final)
_PLACES = TypeAdapter(list[NodePlace])

# These run often, and building a statement takes longer than running it.
_BY_ID = select(JOBS).where(JOBS.c.id == bindparam("ref"))
_FINAL_LAST = case((JOBS.c.state.in_(FINAL_STATES), 1), else_=0)
_BY_NAME = (
    select(JOBS)
    .where(JOBS.c.name == bindparam("ref"))
    .order_by(_FINAL_LAST, JOBS.c.created_at.desc(), JOBS.c.id.desc())
    .limit(1)
)
_BRIEF_ATTEMPTS = select_without(ATTEMPTS, nodes="[]", ranks="[]", meter="null")
_BRIEF_INCIDENTS = select_without(INCIDENTS, excerpt="", stacks="{}")
_IS_WARNING = EVENTS.c.reason.in_([*map(str, WARNINGS)])
_WARNINGS = select(EVENTS).where(
    _IS_WARNING,
    EVENTS.c.job_id.in_(bindparam("ids", expanding=True)),
)
_LOG_EVENTS = (
    select(EVENTS)
    .where(
        EVENTS.c.reason.in_([*map(str, LOG_REASONS)]),
        EVENTS.c.job_id == bindparam("job"),
        EVENTS.c.id > bindparam("after"),
    )
    .order_by(EVENTS.c.id)
)


class JobQueries:
    """Reads jobs and their history. Every method is one transaction.

    Raises Unavailable if the database does not respond, UnreadableRecordError if a requested record
    is damaged. Lists skip such records. Thread-safe.

    ``principal`` finds only the jobs of projects that it may view. Methods that take a job's id
    expect one that ``job`` has returned.
    """

    def __init__(self, engine: Engine, principal: Principal) -> None:
        self._engine = engine
        self.principal = principal
        projects = principal.list_permitted_projects(Permission.VIEW)
        self._visible = () if projects is None else (JOBS.c.project.in_(sorted(projects)),)

    def job(self, ref: str, project: str | None = None) -> Job | None:
        """Load and authorize a job by its id or name, or return None.

        A name means the newest job with that name in ``project``, and active jobs win. Return None
        also for a job that the principal may not view. Raises ForbiddenError if the principal may
        view the job, but lacks the permission that the request needs. Without ``project``, raises
        RefusedError ``ambiguous_name`` if several projects have the name.
        """
        if (
            escape_for_text_column(ref) != ref
        ):  # no id or name has characters that a database rejects
            return None
        # ``_visible`` limits a query to the principal's projects. It is empty if that is all of
        # them.
        by_id = _BY_ID.where(*self._visible) if self._visible else _BY_ID
        with read_transaction(self._engine) as connection:
            row = connection.execute(by_id, {"ref": ref}).first()
            if row is None:
                row = self._find_by_name(connection, ref, project)
        if row is None:
            return None
        return self._authorize(decode_row(Job, JOBS, name_columns(JOBS, row)))

    def _find_by_name(
        self, connection: Connection, name: str, project: str | None
    ) -> Row[Any] | None:
        """Return the row of the newest job with this name, preferring active ones, or None.

        Without ``project``, look in all visible projects, and raise RefusedError if several have
        such a job.
        """
        having_name = select(JOBS.c.project).where(JOBS.c.name == name, *self._visible).distinct()
        projects = [project] if project else sorted(connection.scalars(having_name))
        if len(projects) > 1:
            text = f"several projects have a job with the name {name!r}: {', '.join(projects[:20])}"
            raise RefusedError(
                "ambiguous_name", f"{text}; use an id instead, which `keepstep ls` shows"
            )
        return connection.execute(
            _BY_NAME.where(JOBS.c.project.in_(projects), *self._visible), {"ref": name}
        ).first()

    def _authorize(self, job: Job) -> Job:
        """Note the job for the audit log, and require the request's permission in its project."""
        self.principal.audit(target=job.id, project=job.project)
        self.principal.require(job.project)
        return job

    def list_active_ids(self, name: str) -> list[str]:
        """Return the ids of active jobs with this name, newest first, at most 20."""
        if escape_for_text_column(name) != name:  # no name has characters that a database rejects
            return []
        query = select(JOBS.c.id).where(
            JOBS.c.name == name, JOBS.c.state.in_(OPEN_STATES), *self._visible
        )
        return [
            job.id
            for job in self._rows(
                query.order_by(JOBS.c.created_at.desc(), JOBS.c.id.desc()).limit(20)
            )
        ]

    def jobs(
        self,
        state: str | None,
        labels: dict[str, str],
        limit: int,
        after: str | None,
        text: str = "",
        active_first: bool = False,
        project: str = "",
        user: str = "",
    ) -> tuple[list[Job], str | None]:
        """Return a page of jobs after the cursor ``after``, and the next cursor.

        The newest job comes first. With ``active_first``, active jobs come first instead, grouped
        by state in the order of ``ACTIVE``. Ended jobs follow, the most recently ended first.

        ``text``: a part of the name or id. Raises BadCursorError.
        """
        conditions = [
            *build_job_filters(state, labels, text, project, user),
            *self._visible,
        ]
        with read_transaction(self._engine) as connection:
            return read_job_page(connection, conditions, limit, after, active_first)

    def list_projects_with(self, labels: dict[str, str], project: str) -> list[str]:
        """Return the projects that have a job with all ``labels``. ``project`` may name one."""
        conditions = [*build_job_filters(None, labels, "", project), *self._visible]
        query = select(JOBS.c.project).where(*conditions).distinct()
        return sorted(name for (name,) in self._rows(query))

    def job_counts(
        self, labels: dict[str, str], text: str, project: str = "", user: str = ""
    ) -> dict[JobState, int]:
        """Return how many jobs match in each state that has any."""
        conditions = [*build_job_filters(None, labels, text, project, user=user), *self._visible]
        query = select(JOBS.c.state, func.count()).where(*conditions).group_by(JOBS.c.state)
        counts = {state: int(count) for state, count in self._rows(query)}
        return {state: counts[state] for state in JobState if state in counts}

    def find_awaited_jobs(self, jobs: Iterable[Job]) -> dict[str, AwaitedJob]:
        """Return by id the jobs that ``jobs`` wait for with ``after``, except deleted ones."""
        ids = sorted({job_id for job in jobs for job_id in job.awaits})
        query = select(JOBS.c.id, JOBS.c.name, JOBS.c.state)
        return {
            job_id: AwaitedJob(name, JobState(state))
            for first in range(0, len(ids), IDS_PER_QUERY)
            for job_id, name, state in self._rows(
                query.where(JOBS.c.id.in_(ids[first : first + IDS_PER_QUERY]))
            )
        }

    def find_newest_retry(self, job_id: str) -> str | None:
        """Return the id of the newest job that retries this one."""
        retries = select(JOBS.c.id).where(JOBS.c.parent == job_id, *self._visible)
        rows = self._rows(retries.order_by(JOBS.c.created_at.desc()).limit(1))
        return next((str(row.id) for row in rows), None)

    def list_ended(self, since: float) -> tuple[list[Job], dict[JobState, int]]:
        """Return the jobs that have ended after a Unix time, and their number in each state.

        The list has only those that have had trouble, or that follow a job that has failed.
        """
        recent = (JOBS.c.ended_at > since, JOBS.c.state.in_(FINAL_STATES), *self._visible)
        failed_names = select(JOBS.c.name).where(*recent, JOBS.c.state == JobState.FAILED.value)
        is_notable = or_(
            JOBS.c.name.in_(failed_names),
            JOBS.c.parent.is_not(None),
            exists().where(INCIDENTS.c.job_id == JOBS.c.id),
            exists().where(EVENTS.c.job_id == JOBS.c.id, _IS_WARNING),
        )
        jobs = decode_readable_rows(Job, JOBS, self._rows(select(JOBS).where(*recent, is_notable)))
        counts = select(JOBS.c.state, func.count()).where(*recent).group_by(JOBS.c.state)
        return jobs, {JobState(state): count for state, count in self._rows(counts)}

    def recent_incidents(self, since: float) -> list[Incident]:
        """Return the incidents that have lasted until after a Unix time, without their excerpts."""
        is_recent = or_(JOBS.c.ended_at.is_(None), JOBS.c.ended_at > since)
        query = _BRIEF_INCIDENTS.where(
            INCIDENTS.c.job_id.in_(select(JOBS.c.id).where(is_recent, *self._visible)),
            func.coalesce(INCIDENTS.c.recovered_at, since) >= since,
        )
        return decode_readable_rows(Incident, INCIDENTS, self._rows(query.order_by(INCIDENTS.c.id)))

    def job_names(self, job_ids: Collection[str]) -> dict[str, str]:
        """Return the names of these jobs by id, as far as the principal may view them."""
        return {
            job.id: job.name
            for job in self._rows(
                select(JOBS.c.id, JOBS.c.name).where(JOBS.c.id.in_(job_ids), *self._visible)
            )
        }

    def label_names(self, limit: int = 8) -> list[str]:
        """Return the names of the labels that most jobs have."""
        # ``_visible`` limits the query to the principal's projects, which needs the table of jobs.
        # It is empty if the principal may view all projects.
        source = LABELS.join(JOBS) if self._visible else LABELS
        query = (
            select(LABELS.c.key).select_from(source).where(*self._visible).group_by(LABELS.c.key)
        )
        return [
            name
            for (name,) in self._rows(
                query.order_by(func.count().desc(), LABELS.c.key).limit(limit)
            )
        ]

    def attempts(self, job_id: str, *, brief: bool = False) -> list[Attempt]:
        """Return all attempts, oldest first.

        ``brief``: without nodes, ranks and meter, which can take megabytes.
        """
        query = _BRIEF_ATTEMPTS if brief else select(ATTEMPTS)
        return decode_readable_rows(
            Attempt,
            ATTEMPTS,
            self._rows(
                query.where(ATTEMPTS.c.job_id == escape_for_text_column(job_id)).order_by(
                    ATTEMPTS.c.number
                )
            ),
        )

    def held_nodes(self, job_ids: Collection[str]) -> dict[str, list[NodePlace]]:
        """Return by job id the nodes that these jobs hold, if any."""
        query = select(ATTEMPTS.c.job_id, ATTEMPTS.c.nodes).where(
            ATTEMPTS.c.job_id.in_(job_ids), ATTEMPTS.c.state != AttemptState.ENDED.value
        )
        return {job_id: _PLACES.validate_json(places) for job_id, places in self._rows(query)}

    def attempt(self, job_id: str, number: int) -> Attempt | None:
        return self._read_one(
            Attempt,
            ATTEMPTS,
            select(ATTEMPTS).where(
                ATTEMPTS.c.job_id == escape_for_text_column(job_id), ATTEMPTS.c.number == number
            ),
        )

    def gpu_history(self, job_id: str) -> list[GpuSample]:
        """Return the samples of a job's GPUs, oldest first."""
        with read_transaction(self._engine) as connection:
            return read_samples(connection, "job_id", job_id)

    def last_timed_attempt(self, job_id: str) -> Attempt | None:
        """Return the newest attempt in which a rank measured its steps."""
        query = select(ATTEMPTS).where(
            ATTEMPTS.c.job_id == escape_for_text_column(job_id),
            # Search the JSON as text. Without measurements, this field is null.
            ATTEMPTS.c.ranks.contains('"recent_times":{'),
        )
        found = self._rows(query.order_by(ATTEMPTS.c.number.desc()).limit(1))
        return next(iter(decode_readable_rows(Attempt, ATTEMPTS, found)), None)

    def incident(
        self, job_id: str, attempt: int, generation: int, number: int = 0
    ) -> Incident | None:
        query = select(INCIDENTS).filter_by(
            job_id=escape_for_text_column(job_id),
            attempt=attempt,
            generation=generation,
            number=number,
        )
        return self._read_one(Incident, INCIDENTS, query)

    def brief_incidents(self, job_id: str) -> list[Incident]:
        """Return all incidents, oldest first, without excerpts and stacks."""
        query = _BRIEF_INCIDENTS.where(
            INCIDENTS.c.job_id == escape_for_text_column(job_id)
        ).order_by(INCIDENTS.c.id)
        return decode_readable_rows(Incident, INCIDENTS, self._rows(query))

    def incidents(
        self, job_id: str, limit: int, after: str | None
    ) -> tuple[list[Incident], str | None]:
        """Return a page of incidents, oldest first, and the next cursor. Raises BadCursorError."""
        return self._read_history_page("incidents", Incident, INCIDENTS, job_id, limit, after)

    def events(
        self, job_id: str, limit: int, after: str | None, *, newest_first: bool = False
    ) -> tuple[list[JobEvent], str | None]:
        """Return a page of events and the next cursor. Raises BadCursorError."""
        return self._read_history_page(
            "events", JobEvent, EVENTS, job_id, limit, after, newest_first=newest_first
        )

    def events_after(self, job_id: str, event_id: int, limit: int) -> list[JobEvent]:
        """Return up to ``limit`` events with an id above ``event_id``, oldest first."""
        newer = select(EVENTS).where(
            EVENTS.c.job_id == escape_for_text_column(job_id), EVENTS.c.id > event_id
        )
        return decode_readable_rows(
            JobEvent, EVENTS, self._rows(newer.order_by(EVENTS.c.id).limit(limit))
        )

    def log_events(self, job_id: str, after_id: int) -> list[JobEvent]:
        """Return the events after this one that the job's log shows, oldest first."""
        rows = self._rows(_LOG_EVENTS, job=job_id, after=after_id)
        return decode_readable_rows(JobEvent, EVENTS, rows)

    def warnings(self, job_ids: Collection[str]) -> dict[str, list[JobEvent]]:
        """Return by job id the events that say that a resume is or will be wrong, oldest first."""
        by_job: dict[str, list[JobEvent]] = {job_id: [] for job_id in job_ids}
        rows = self._rows(_WARNINGS, ids=[*by_job])
        # Sort here. With ORDER BY, the database may prefer the index that reads all of a job's
        # events.
        for event in sorted(
            decode_readable_rows(JobEvent, EVENTS, rows), key=lambda event: event.id or 0
        ):
            by_job[event.job_id].append(event)
        return by_job

    def checkpoints(
        self, job_id: str, limit: int, after: str | None
    ) -> tuple[list[TrackedCheckpoint], str | None]:
        """Return a page of checkpoints, newest first, and the next cursor.

        Raises BadCursorError.
        """
        return self._read_history_page(
            "checkpoints", TrackedCheckpoint, CHECKPOINTS, job_id, limit, after, newest_first=True
        )

    def checkpoint(self, job_id: str, step: int) -> TrackedCheckpoint | None:
        """Return the newest checkpoint of a step."""
        query = select(CHECKPOINTS).where(
            CHECKPOINTS.c.job_id == escape_for_text_column(job_id), CHECKPOINTS.c.step == step
        )
        query = query.order_by(CHECKPOINTS.c.attempt.desc(), CHECKPOINTS.c.generation.desc()).limit(
            1
        )
        return self._read_one(TrackedCheckpoint, CHECKPOINTS, query)

    def figures(self) -> JobMetrics:
        """Return figures over all jobs for ``/metrics``."""
        return read_job_metrics(self._engine)

    def _read_history_page[T](
        self,
        kind: str,
        cls: type[T],
        table: Table,
        job_id: str,
        limit: int,
        after: str | None,
        *,
        newest_first: bool = False,
    ) -> tuple[list[T], str | None]:
        """Return a page of a job's rows in ``table`` as ``cls``, and the next cursor.

        ``kind`` names the list in its cursors. Raises BadCursorError.
        """
        query = select(table).where(table.c.job_id == escape_for_text_column(job_id))
        if after is not None:
            (last_id,) = decode_cursor(kind, after, (int,))
            query = query.where(table.c.id < last_id if newest_first else table.c.id > last_id)
        # One more row shows whether another page follows.
        rows = self._rows(
            query.order_by(table.c.id.desc() if newest_first else table.c.id).limit(limit + 1)
        )
        next_cursor = encode_cursor(kind, (rows[limit - 1].id,)) if len(rows) > limit else None
        return decode_readable_rows(cls, table, rows[:limit]), next_cursor

    def _read_one[T](self, cls: type[T], table: Table, query: Executable) -> T | None:
        rows = self._rows(query)
        return decode_row(cls, table, name_columns(table, rows[0])) if rows else None

    def _rows(self, query: Executable, **parameters: Any) -> Sequence[Any]:
        with read_transaction(self._engine) as connection:
            return connection.execute(query, parameters).all()
