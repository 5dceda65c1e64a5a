"""The history of the metrics that a job passes to ``run.step``."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query, Response
from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.errors import error_responses
from api.http.pagination import Page
from api.rest.dependencies import InjectedUseCases, JobRefParam
from keepstep import schemas
from keepstep.protocol.status_page import MAX_STEP
from orchestrator.storage.metric_history import POINTS

router = APIRouter(
    prefix="/jobs/{ref}",
    tags=["history"],
    responses=error_responses(404, 409, 422),
)
MetricNamesParam = Annotated[
    list[str] | None,
    Query(
        description="Only these metrics. Separate names with commas, or repeat this. Default: all."
    ),
]
FromStep = Annotated[
    int, Query(ge=0, le=MAX_STEP, description="The first step to include, 0 to 2^53 - 1.")
]


@router.get(
    "/metrics", summary="Get a job's metrics as curves", response_model=Page[schemas.Metric]
)
async def list_metrics(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    names: MetricNamesParam = None,
    from_step: FromStep = 0,
    to_step: Annotated[
        int, Query(ge=0, le=MAX_STEP, description="The last step to include, 0 to 2^53 - 1.")
    ] = MAX_STEP,
    points: Annotated[
        int, Query(ge=1, le=10_000, description="Maximum number of points per metric, 1 to 10000.")
    ] = POINTS,
    export: Annotated[
        bool,
        Query(
            description="true or false: send every value from `from_step` on, and ignore `to_step` "
            "and `points`."
        ),
    ] = False,
    cursor: Annotated[
        int,
        Query(
            ge=0, le=MAX_STEP, description="`next_cursor` from the previous page, 0 to 2^53 - 1."
        ),
    ] = 0,
) -> Response:
    """One series per metric across all attempts and restarts, ordered by name.

    A repeated step appears once, with its newest value.
    Metrics without a value in the range are left out. The answer is a single page with at most
    100,000 points. With `export`, each page continues the series of the previous one, with up to
    65,536 points, and may be empty even though more follow.
    """
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    wanted = _parse_metric_names(names)

    def build_json() -> str:
        history = use_cases.metrics_of(job)
        next_step = None
        if export:
            curves, next_step = history.values(wanted, max(from_step, cursor))
        else:
            curves = history.curves(wanted, from_step, to_step, points)
        items = [schemas.Metric(name=name, points=series) for name, series in curves.items()]
        next_cursor = None if next_step is None else str(next_step)
        # Skip pydantic's validation, which would copy every point.
        page = Page[schemas.Metric].model_construct(items=items, next_cursor=next_cursor)
        return page.model_dump_json()

    return Response(
        await threads.storage_lane(job.spec.checkpoint.storage).run_with_timeout(build_json),
        media_type="application/json",
    )


def _parse_metric_names(names: list[str] | None) -> set[str]:
    """Split texts at their commas. Each whole text counts too, because a name may have commas."""
    return {name for text in names or () for name in (text, *text.split(",")) if name}
