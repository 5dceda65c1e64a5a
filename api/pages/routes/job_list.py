"""The list of jobs, below a strip that shows the cluster."""

from __future__ import annotations

from typing import Annotated
from urllib.parse import urlencode

from fastapi import APIRouter, Query, Request, Response

from api.http import threads
from api.http.errors import ApiProblem
from api.pages.charts.strips import USES, barcode
from api.pages.rendering import page
from api.pages.views import job_list, nodes
from api.rest.dependencies import Cursor, ServerContext
from api.rest.routes.jobs import parse_labels
from orchestrator.core.model.states import ACTIVE, JobState
from orchestrator.use_cases import UseCases

router = APIRouter(route_class=threads.Route)
STATES = (*ACTIVE, JobState.FAILED, JobState.SUCCEEDED, JobState.CANCELLED)
Search = Annotated[str, Query(max_length=264, description="Up to 264 characters.")]


@router.get("/jobs")
def jobs_page(
    request: Request,
    here: ServerContext,
    state: JobState | None = None,
    q: Search = "",
    label: Search = "",
    project: Search = "",
    user: Search = "",
    cursor: Cursor = None,
) -> Response:
    q, label, problem = q.strip(), label.strip(), None
    try:
        labels = parse_labels([label] if label else [])
    except ApiProblem as error:
        labels, problem = {}, error.errors[0]["message"]

    def link(**changes: str | None) -> str:
        query = {"state": state, "q": q, "label": label, "project": project, "user": user} | changes
        return f"/jobs?{urlencode({name: value for name, value in query.items() if value})}".removesuffix("?")

    jobs, following = here.queries.jobs(state, labels, threads.PAGE, cursor, q, active_first=True, project=project, user=user)
    totals = here.costs.of_jobs([job.id for job in jobs])
    forecasts = here.costs.forecast(jobs, only_limited=True)
    incidents = here.queries.incident_steps([job.id for job in jobs if not job.state.final])
    all_counts = here.queries.job_counts({}, "")
    return page(
        request,
        "jobs/list.html",
        rows=[job_list.row(job, totals[job.id], forecasts[job.id], incidents.get(job.id, ()), here.clock.now()) for job in jobs],
        currency=here.costs.currency,
        states=STATES,
        all_counts=all_counts,
        counts=here.queries.job_counts(labels, q, project, user) if labels or q or project or user else all_counts,
        chosen={"state": state, "q": q, "label": label, "project": project, "user": user, "cursor": cursor},
        problem=problem,
        following=following,
        link=link,
        cluster=_cluster(here),
    )


def _cluster(here: UseCases) -> dict[str, object]:
    records = here.nodes.stored_records()
    capacity = nodes.capacity(records)
    return {
        "capacity": capacity,
        "barcode": barcode(capacity),
        "uses": USES,
        "urgent": sum(nodes.urgency(record) is nodes.Urgency.NEEDS_YOU for record in records),
        "alarms": here.nodes.raised_alarms(),
        "problem": here.status.cluster_problem(),
    }
