"""The list of jobs, and the page that compares one metric of several jobs."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Annotated, Literal
from urllib.parse import urlencode

from fastapi import APIRouter, Query, Request, Response
from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.errors import HttpError, validation_error
from api.http.formats import PAGE_SIZE
from api.pages.rendering import render_page
from api.pages.views import nodes
from api.pages.views.job_chart import (
    MAX_JOBS,
    MetricCurve,
    build_comparison_chart,
    choose_main_metric,
    list_menu,
    parse_points,
)
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.jobs import parse_labels
from api.rest.routes.monitoring import get_status
from api.rest.serializers import serialize_jobs, serialize_nodes, serialize_totals
from keepstep.schemas import FieldProblem
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import Job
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


POINTS = 500  # of each curve
MAX_OFFERED_JOBS = 20  # other jobs to choose from
WAIT_S = 10.0  # for storage


@router.get("/curves")
async def curves_page(
    request: Request,
    use_cases: InjectedUseCases,
    job: Annotated[list[str] | None, Query()] = None,
    metric: str = "",
    x: Literal["step", "time"] = "step",
    q: JobSearchParam = "",
) -> Response:
    """Show one metric of the jobs that ``job`` names, and offer more jobs that match ``q``."""
    job_refs = dict.fromkeys(job or ())
    if len(job_refs) > MAX_JOBS:
        message = (
            f"a chart shows at most {MAX_JOBS} jobs, and you chose {len(job_refs)}; "
            "go back and choose fewer"
        )
        raise validation_error([FieldProblem(field="job", message=message)])
    jobs = await run_in_threadpool(
        lambda: {found.id: found for found in map(use_cases.jobs.job, job_refs)}
    )
    shown_metric, curves = await read_curves(use_cases, [*jobs.values()], metric)

    def render() -> Response:
        matching_jobs, _ = use_cases.queries.jobs(None, {}, PAGE_SIZE, None, q.strip())
        # Offer only jobs that have had an attempt to run, because the others have no metrics.
        addable_jobs = [other for other in matching_jobs if other.attempt and other.id not in jobs]
        names = {name for _, curve in curves for name in curve.names} | {shown_metric}
        return render_page(
            request,
            "curves.html",
            curves=curves,
            figure=build_comparison_chart(curves, shown_metric, x == "time"),
            metric=shown_metric,
            menu=list_menu(names - {""}, shown_metric),
            x=x,
            q=q,
            others=addable_jobs[:MAX_OFFERED_JOBS],
            most=MAX_JOBS,
        )

    return await run_in_threadpool(render)


async def read_curves(
    use_cases: UseCases, jobs: Sequence[Job], metric: str = ""
) -> tuple[str, list[tuple[Job, MetricCurve]]]:
    """Read one metric of each job. Return the metric's name, and the curves.

    The default is the metric that looks most like the loss. If a job's storage fails, only its
    curve has a ``problem``.
    """

    def read_names(job: Job) -> MetricCurve:
        return MetricCurve(names=use_cases.metrics_of(job).names())

    def read_points(job: Job) -> MetricCurve:
        history = use_cases.metrics_of(job)
        points = history.curves([metric], points=POINTS).get(metric, [])
        return MetricCurve(metric, history.names(), parse_points(points))

    async def read_in_pool(read: Callable[[Job], MetricCurve], job: Job) -> MetricCurve:
        try:
            pool = threads.storage_lane(job.spec.checkpoint.storage)
            return await pool.run_within(WAIT_S, lambda: read(job))
        except Unavailable as error:
            return MetricCurve(problem=str(error))

    if not metric:
        curves = await asyncio.gather(*(read_in_pool(read_names, job) for job in jobs))
        metric = choose_main_metric({name for curve in curves for name in curve.names}) or ""
    curves = await asyncio.gather(*(read_in_pool(read_points, job) for job in jobs))
    return metric, [*zip(jobs, curves, strict=True)]
