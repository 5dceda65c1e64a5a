"""The page that compares one metric of several jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Annotated, Literal

from fastapi import APIRouter, Query, Request, Response
from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.errors import validation_error
from api.http.pagination import PAGE_SIZE
from api.pages.charts.lines import MAX_SERIES
from api.pages.rendering import render_page
from api.pages.routes.job_list import JobSearchParam
from api.pages.views.curves import MAX_BANDS, JobCurve, build_comparison_chart
from api.pages.views.timeline import TimelineCurve, choose_main_metric
from api.rest.dependencies import InjectedUseCases
from keepstep.schemas import FieldProblem
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.use_cases import UseCases

POINTS = 200  # of each curve
MAX_OFFERED_JOBS = 20  # other jobs to choose from
WAIT_S = 10.0  # for storage
router = APIRouter()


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
    if len(job_refs) > MAX_SERIES:
        message = (
            f"a chart shows at most {MAX_SERIES} jobs, and you chose {len(job_refs)}; "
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
        metric_names = {shown_metric}
        for curve in curves:
            metric_names.update(curve.names)
        metric_names.discard("")
        # Build the menu as the job's page does, which limits its size.
        menu = TimelineCurve(shown_metric, sorted(metric_names)).menu
        return render_page(
            request,
            "curves.html",
            curves=curves,
            chart=build_comparison_chart(curves, shown_metric, x == "time"),
            metric=shown_metric,
            menu=menu,
            x=x,
            q=q,
            others=addable_jobs[:MAX_OFFERED_JOBS],
            most=MAX_SERIES,
            max_bands=MAX_BANDS,
        )

    return await run_in_threadpool(render)


async def read_curves(
    use_cases: UseCases, jobs: Sequence[Job], metric: str = ""
) -> tuple[str, list[JobCurve]]:
    """Read one metric of each job. Return the metric's name, and the curves.

    The default is the metric that looks most like the loss. If a job's storage fails, only its
    curve has a ``problem``.
    """

    def add_names(curve: JobCurve) -> JobCurve:
        return curve._replace(names=use_cases.metrics_of(curve.job).names())

    def add_points(curve: JobCurve) -> JobCurve:
        points_by_name = use_cases.metrics_of(curve.job).curves([metric], points=POINTS)
        return curve._replace(points=points_by_name.get(metric, []))

    async def read_in_pool(read: Callable[[JobCurve], JobCurve], curve: JobCurve) -> JobCurve:
        try:
            pool = threads.storage_lane(curve.job.spec.checkpoint.storage)
            return await pool.run_within(WAIT_S, lambda: read(curve))
        except Unavailable as error:
            return curve._replace(problem=str(error))

    async def read_points(curve: JobCurve) -> JobCurve:
        return await read_in_pool(add_points, curve) if metric in curve.names else curve

    # First read only the names of each job's metrics, because the default metric depends on all of
    # them.
    curves = await asyncio.gather(*(read_in_pool(add_names, JobCurve(job)) for job in jobs))
    if not metric:
        metric = choose_main_metric({name for curve in curves for name in curve.names}) or ""
    return metric, await asyncio.gather(*(read_points(curve) for curve in curves))
