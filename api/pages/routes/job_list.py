"""The list of jobs, below a strip that shows the cluster."""

from __future__ import annotations

from typing import Annotated
from urllib.parse import urlencode

from fastapi import APIRouter, Query, Request, Response

from api.http.errors import HttpError
from api.http.pagination import PAGE_SIZE
from api.pages.rendering import render_page
from api.pages.views import nodes
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.jobs import parse_labels
from api.rest.routes.status import get_status
from api.rest.serializers.costs import serialize_totals
from api.rest.serializers.jobs import serialize_jobs
from api.rest.serializers.nodes import serialize_nodes
from orchestrator.jobs.model.states import ACTIVE, JobState
from orchestrator.use_cases import UseCases

router = APIRouter()
STATES = (*ACTIVE, JobState.FAILED, JobState.SUCCEEDED, JobState.CANCELLED)
JobSearchParam = Annotated[str, Query(max_length=264, description="Up to 264 characters.")]


@router.get("/jobs")
def jobs_page(
    request: Request,
    use_cases: InjectedUseCases,
    state: JobState | None = None,
    q: JobSearchParam = "",
    label: JobSearchParam = "",
    project: JobSearchParam = "",
    user: JobSearchParam = "",
    cursor: CursorParam = None,
) -> Response:
    """List the jobs that match the filters. ``q`` is the text of the search box."""
    q = q.strip()
    label = label.strip()
    problem = None
    try:
        labels = parse_labels([label] if label else [])
    except HttpError as error:
        # A malformed label is ignored, and the page shows the problem.
        labels = {}
        problem = error.errors[0]["message"]
    filters = {"state": state, "q": q, "label": label, "project": project, "user": user}

    def link(**changes: str | None) -> str:
        """Return the address of this page, with some filters changed."""
        query = urlencode({name: value for name, value in (filters | changes).items() if value})
        return f"/jobs?{query}" if query else "/jobs"

    jobs, next_cursor = use_cases.queries.jobs(
        state, labels, PAGE_SIZE, cursor, q, active_first=True, project=project, user=user
    )
    currency = use_cases.costs.currency
    totals = use_cases.costs.sum_by_job([job.id for job in jobs])
    # Count the jobs in each state: in the whole cluster, and among those that match the filters.
    all_counts = use_cases.queries.job_counts({}, "")
    is_filtered = labels or q or project or user
    counts = use_cases.queries.job_counts(labels, q, project, user) if is_filtered else all_counts
    return render_page(
        request,
        "jobs/list.html",
        jobs=serialize_jobs(use_cases, jobs),
        totals_by_job={job.id: serialize_totals(totals[job.id], currency) for job in jobs},
        currency=currency,
        states=STATES,
        all_counts=all_counts,
        counts=counts,
        chosen={**filters, "cursor": cursor},
        problem=problem,
        following=next_cursor,
        link=link,
        report=get_status(use_cases),
        cluster=_summarize_cluster(use_cases),
    )


def _summarize_cluster(use_cases: UseCases) -> dict[str, object]:
    workers = serialize_nodes(use_cases.nodes, use_cases.nodes.nodes(ask_ray=False))
    capacity = nodes.summarize_capacity(workers)
    return {
        "capacity": capacity,
        "problem": use_cases.health.cluster_problem(),
    }
