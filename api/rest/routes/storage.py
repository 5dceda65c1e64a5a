"""What jobs and projects hold in storage."""

from collections import defaultdict
from typing import Annotated

from fastapi import APIRouter, Query

from api.http.errors import error_responses
from api.http.formats import format_utc, paginate
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from api.rest.routes.jobs import LABEL_QUERY, LabelFilter, ProjectParam, parse_labels
from keepstep import schemas
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.model.storage_use import JobFilter, StoredJob
from orchestrator.nodes.model.records import DAY
from orchestrator.use_cases import UseCases

router = APIRouter(tags=["costs"])


@router.get(
    "/storage", summary="List what jobs hold in storage", responses=error_responses(404, 409, 422)
)
def get_storage(
    use_cases: InjectedUseCases,
    job: Annotated[str, Query(description="Only this job, by its id or name.")] = "",
    project: ProjectParam = "",
    user: Annotated[
        str, Query(max_length=200, description="Only jobs of this user, up to 200 characters.")
    ] = "",
    state: Annotated[
        JobState | None, Query(description=f"Only jobs in this state: {', '.join(JobState)}.")
    ] = None,
    label: Annotated[list[LabelFilter] | None, LABEL_QUERY] = None,
    older_than_days: Annotated[
        float | None,
        Query(ge=0, le=36_500, description="Only jobs that ended so many days ago, 0 to 36500."),
    ] = None,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> schemas.StorageReport:
    """To clean up, choose jobs here, and delete each one or its checkpoints."""
    now = use_cases.clock.now()
    wanted = JobFilter(
        job_id=use_cases.jobs.job(job).id if job else "",
        project=project,
        user=user,
        state=state,
        labels=parse_labels(label or []),
        ended_before=None if older_than_days is None else now - older_than_days * DAY,
    )
    return report_storage(use_cases, wanted, limit, cursor)


def report_storage(
    use_cases: UseCases, wanted: JobFilter, limit: int, cursor: str | None = None
) -> schemas.StorageReport:
    jobs = use_cases.storage_use.list_jobs(wanted)
    jobs_by_project = defaultdict[str, list[StoredJob]](list)
    for job in jobs:
        jobs_by_project[job.project].append(job)
    projects = [
        schemas.ProjectStorage(
            project=name,
            jobs=len(own),
            checkpoint_bytes=sum(job.checkpoint_bytes for job in own),
            other_bytes=sum(job.other_bytes for job in own),
        )
        for name, own in jobs_by_project.items()
    ]
    projects.sort(key=lambda sums: -sums["checkpoint_bytes"] - sums["other_bytes"])
    page, next_cursor = paginate(jobs, limit, cursor)
    return {"items": [*map(_serialize_job, page)], "next_cursor": next_cursor, "projects": projects}


def _serialize_job(job: StoredJob) -> schemas.JobStorage:
    return schemas.JobStorage(
        id=job.id,
        name=job.name,
        project=job.project,
        user=job.user,
        state=job.state,
        ended_at=None if job.ended_at is None else format_utc(job.ended_at),
        measured_at=None if job.measured_at is None else format_utc(job.measured_at),
        has_pin=job.has_pin,
        is_needed=job.is_needed,
        checkpoint_bytes=job.checkpoint_bytes,
        other_bytes=job.other_bytes,
    )
