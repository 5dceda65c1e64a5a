"""The page that compares one metric of several jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Annotated, Literal

from fastapi import APIRouter, Query, Request, Response

from api.http import threads
from api.http.errors import validation_error
from api.pages.charts.lines import MAX_SERIES
from api.pages.rendering import render_page
from api.pages.routes.job_list import JobSearchParam
from api.pages.views.curves import MAX_BANDS, JobCurve, build_comparison_chart
from api.pages.views.timeline import TimelineCurve, choose_main_metric
from api.rest.dependencies import ServerContext
from keepstep.schemas import FieldProblem
from orchestrator.core.model.entities import Job
from orchestrator.errors import Unavailable
from orchestrator.use_cases import UseCases

# Of each curve; other jobs to choose from.
POINTS = 200
OFFERED = 20
WAIT_S = 10.0  # for storage
router = APIRouter(route_class=threads.PooledRoute)
_THREADS = threads.RequestPool("curves-page", 2)


@router.get("/curves")
async def curves_page(
    request: Request,
    here: ServerContext,
    job: Annotated[list[str] | None, Query()] = None,
    metric: str = "",
    x: Literal["step", "time"] = "step",
    q: JobSearchParam = "",
) -> Response:
    refs = dict.fromkeys(job or ())
    if len(refs) > MAX_SERIES:
        message = (
            f"a chart shows at most {MAX_SERIES} jobs, and you chose {len(refs)}; "
            "go back and choose fewer"
        )
        raise validation_error([FieldProblem(field="job", message=message)])
    jobs = await _THREADS.run(lambda: {found.id: found for found in map(here.service.job, refs)})
    name, curves = await read_curves(here, [*jobs.values()], metric)

    def render() -> Response:
        listed, _ = here.queries.jobs(None, {}, threads.PAGE, None, q.strip())
        menu = TimelineCurve(
            name, sorted({name, *(each for curve in curves for each in curve.names)} - {""})
        ).menu
        return render_page(
            request,
            "curves.html",
            curves=curves,
            chart=build_comparison_chart(curves, name, x == "time"),
            metric=name,
            menu=menu,
            x=x,
            q=q,
            others=[each for each in listed if each.attempt and each.id not in jobs][:OFFERED],
            most=MAX_SERIES,
            max_bands=MAX_BANDS,
        )

    return await _THREADS.run(render)


async def read_curves(
    here: UseCases, jobs: Sequence[Job], metric: str = ""
) -> tuple[str, list[JobCurve]]:
    """Read ``metric``, by default the one that looks most like the loss, and return its name.

    A failing storage costs only its jobs.
    """

    async def read(curve: JobCurve, name: str | None) -> JobCurve:
        def call() -> JobCurve:
            history = here.metrics_of(curve.job)
            if name is None:
                return curve._replace(names=history.names())
            return curve._replace(points=history.curves([name], points=POINTS).get(name, []))

        if name is not None and name not in curve.names:
            return curve
        try:
            return await threads.get_metrics_pool(curve.job.spec.checkpoint.storage).within(
                WAIT_S, call
            )
        except Unavailable as error:
            return curve._replace(problem=str(error))

    named = await asyncio.gather(*(read(JobCurve(job), None) for job in jobs))
    metric = metric or choose_main_metric({name for curve in named for name in curve.names}) or ""
    return metric, await asyncio.gather(*(read(curve, metric) for curve in named))
