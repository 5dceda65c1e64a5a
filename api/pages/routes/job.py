"""The page of one job, its long lists, and the page of one incident."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request, Response

from api.http import threads
from api.http.pagination import paginate
from api.pages import rendering, reports
from api.pages.charts import bars, strips
from api.pages.charts.axes import AxisScale
from api.pages.charts.timeline import SHAPES, TimelinePoint, draw_timeline
from api.pages.views import performance
from api.pages.views.gpu_chart import build_gpu_chart
from api.pages.views.headline import build_headline
from api.pages.views.incidents import IncidentView, find_longest_recovery, find_most_blamed_node
from api.pages.views.timeline import (
    TimelineCurve,
    build_timeline,
    choose_main_metric,
    list_time_ranges,
)
from api.rest.dependencies import CursorParam, IncidentNumberParam, JobRefParam, ServerContext
from keepstep.common.formatting.failure_cost import describe_lost_work
from orchestrator.core.insights import job_warnings
from orchestrator.core.insights.failure_advice import advise_after_failure
from orchestrator.core.insights.work_at_risk import (
    describe_copy,
    describe_cost,
    estimate_work_at_risk,
)
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.core.model.states import JobState
from orchestrator.core.submission.spec_defaults import chosen_values
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.services.jobs.results.costs import JobLedger
from orchestrator.services.jobs.results.files import JobFileEntry
from orchestrator.services.jobs.results.metric_history import MetricHistory
from orchestrator.use_cases import UseCases
from workers.contract.messages import Incident

# Rows on the job's page, and on the page of a list.
FEW = 5
PAGE = 50
MEMBERS = 100  # on the page of a set
# On the timeline.
POINTS = 400
CHECKPOINTS = 200
# For storage; a poll adds the curve that was too slow for the first paint.
FIRST_WAIT_S = 0.5
POLL_WAIT_S = 3.0
router = APIRouter(prefix="/jobs/{ref}", route_class=threads.PooledRoute)
_THREADS = threads.RequestPool("job-page", 2)
_page = partial(rendering.render_page, few=FEW, bars=bars, shapes=SHAPES, performance=performance)


@router.get("")
async def job_page(
    request: Request,
    here: ServerContext,
    ref: JobRefParam,
    metric: str = "",
    span: Annotated[str, Query(alias="range")] = "all",
    sort: Annotated[int | None, Query(ge=0, le=100)] = None,
    descending: bool = False,
) -> Response:
    """An unknown metric or range shows the default, because both come and go while a job runs."""
    job = await _THREADS.run(here.service.job, ref)
    if job.set_state is not None:
        return await threads.get_metrics_pool(job.spec.checkpoint.storage).run(
            _render_experiment, request, here, job, sort, descending
        )
    ledger, incidents = await _THREADS.run(_read_records, here, job)
    attempts = [attempt for attempt, _ in ledger.attempts]
    offered = list_time_ranges(job, attempts, incidents, here.clock.now()) if attempts else {}
    span = span if span in offered else "all"
    curve = TimelineCurve()
    if attempts:
        read = partial(
            _read_curve,
            here.metrics_of(job),
            metric,
            None if span == "all" else offered[span][1].low,
        )
        wait_s = POLL_WAIT_S if rendering.is_poll(request) else FIRST_WAIT_S
        try:
            curve = await threads.get_metrics_pool(job.spec.checkpoint.storage).within(wait_s, read)
        except Unavailable as error:
            curve = TimelineCurve(problem=str(error))
    return await _THREADS.run(
        _render_overview,
        request,
        here,
        job,
        ledger,
        incidents,
        curve,
        offered,
        span,
        await _list_outputs(here, job),
    )


def _render_experiment(
    request: Request, here: UseCases, job: Job, sort: int | None, descending: bool
) -> Response:
    """``sort``: the number of a column of a sweep's table."""
    report = here.reports.report(job, MEMBERS)
    is_sweep = job.spec.sweep is not None
    return _page(
        request,
        "report/page.html",
        job=job,
        **reports.build_report_context(report),
        sort=sort,
        descending=descending,
        members=reports.sort_members(report, sort, descending) if is_sweep else [],
        trials=[] if is_sweep else _list_trials(here, job),
        warnings=job_warnings.select_job_warnings(job, _read_warnings(here, job)),
        events=here.queries.events(job.id, FEW + 1, None, newest_first=True)[0],
    )


async def _list_outputs(here: UseCases, job: Job) -> list[JobFileEntry]:
    if job.spec.outputs and job.state is JobState.SUCCEEDED:
        with suppress(Unavailable, RefusedError):  # the list of all files shows the error
            return await threads.get_metrics_pool(job.spec.checkpoint.storage).within(
                POLL_WAIT_S, lambda: here.files_of(job).below("outputs")
            )
    return []


@router.get("/incidents")
def incidents_page(
    request: Request, here: ServerContext, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = here.service.job(ref)
    return _render_list(
        request,
        here,
        job,
        "incidents",
        *_list_incident_views(
            here, job, here.queries.brief_incidents(job.id), _read_warnings(here, job), PAGE, cursor
        ),
    )


@router.get("/attempts")
def attempts_page(
    request: Request, here: ServerContext, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = here.service.job(ref)
    return _render_list(
        request,
        here,
        job,
        "attempts",
        *paginate(here.costs.ledger(job).attempts[::-1], PAGE, cursor),
    )


@router.get("/ranks")
def ranks_page(
    request: Request, here: ServerContext, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = here.service.job(ref)
    newest = here.queries.attempt(job.id, job.attempt)
    rows = performance.build_rank_rows(newest.ranks if newest else ())
    return _render_list(
        request, here, job, "ranks", *paginate(rows, 2 * PAGE, cursor), newest=newest
    )


@router.get("/checkpoints")
def checkpoints_page(
    request: Request, here: ServerContext, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = here.service.job(ref)
    return _render_list(
        request, here, job, "checkpoints", *here.queries.checkpoints(job.id, PAGE, cursor)
    )


@router.get("/events")
def events_page(
    request: Request, here: ServerContext, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = here.service.job(ref)
    return _render_list(
        request, here, job, "events", *here.queries.events(job.id, PAGE, cursor, newest_first=True)
    )


@router.get("/incidents/{attempt}/{generation}")
def incident_page(
    request: Request,
    here: ServerContext,
    ref: JobRefParam,
    attempt: IncidentNumberParam,
    generation: IncidentNumberParam,
    number: Annotated[int, Query(ge=0, le=10**9)] = 0,
) -> Response:
    job = here.service.job(ref)
    incident = here.service.incident(job.id, attempt, generation, number)
    view = IncidentView(
        incident,
        here.costs.of_incident(incident).cost(),
        job_warnings.select_incident_warnings(incident, _read_warnings(here, job)),
    )
    return _page(
        request,
        "job/incident.html",
        job=job,
        incident=incident,
        view=view,
        currency=here.costs.currency,
    )


def _read_records(here: UseCases, job: Job) -> tuple[JobLedger, list[Incident]]:
    return here.costs.ledger(job), here.queries.brief_incidents(job.id)


def _read_warnings(here: UseCases, job: Job) -> list[JobEvent]:
    return here.queries.warnings([job.id])[job.id]


def _read_curve(history: MetricHistory, wanted: str, since: float | None) -> TimelineCurve:
    """Read one metric from the Unix time ``since`` on.

    The history is ordered by step, so a first, coarse read finds that step.
    """
    names = history.names()
    name = wanted if wanted in names else choose_main_metric(names)
    if name is None:
        return TimelineCurve()

    def read(from_step: int) -> list[TimelinePoint]:
        found = history.curves([name], from_step, points=POINTS).get(name, [])
        return [
            TimelinePoint(step, datetime.fromisoformat(at).timestamp(), mean, low, high)
            for step, at, mean, low, high in found
        ]

    points = read(0)
    if since is not None:
        before = max((point.step for point in points if point.at < since), default=0)
        points = [point for point in read(before) if point.at >= since]
    return TimelineCurve(name, names, points)


def _render_overview(
    request: Request,
    here: UseCases,
    job: Job,
    ledger: JobLedger,
    incidents: list[Incident],
    curve: TimelineCurve,
    offered: dict[str, tuple[str, AxisScale]],
    span: str,
    outputs: list[JobFileEntry],
) -> Response:
    now = here.clock.now()
    attempts = [attempt for attempt, _ in ledger.attempts]
    reports = ledger.newest.ranks if ledger.newest else ()
    ranks = performance.build_rank_rows(reports)
    forecast = here.costs.forecast([job])[job.id]
    checkpoints, _ = here.queries.checkpoints(job.id, CHECKPOINTS, None)
    events, _ = here.queries.events(job.id, FEW + 1, None, newest_first=True)
    warnings = _read_warnings(here, job)
    gpu_chart = None
    if attempts and job.spec.resources.gpus_per_node:
        gpu_chart = build_gpu_chart(here.queries.gpu_history(job.id), offered[span][1].low, now)
    return _page(
        request,
        "job/page.html",
        job=job,
        ledger=ledger,
        newest=ledger.newest,
        currency=here.costs.currency,
        headline=build_headline(job, ledger.totals, forecast, reports, now),
        rail=strips.draw_progress_bar,
        main_metric=choose_main_metric(job.metrics),
        run=build_timeline(offered[span][1], attempts, incidents, checkpoints, curve, now)
        if attempts
        else None,
        draw=draw_timeline,
        curve=curve,
        ranges=offered,
        span=span,
        incidents=incidents,
        latest=_list_incident_views(here, job, incidents, warnings, FEW, None)[0],
        warnings=job_warnings.select_job_warnings(job, warnings),
        frequent_node=find_most_blamed_node(incidents),
        longest=find_longest_recovery(incidents),
        ranks=ranks,
        deviations={row.report.rank: row.deviation for row in ranks if row.deviation is not None},
        checkpoints=checkpoints,
        events=events,
        outputs=outputs,
        failure_advice=advise_after_failure(job),
        gpu_chart=gpu_chart,
        chosen=chosen_values(job.spec, job.chosen),
        protection_cost=describe_cost(job),
        losses=[
            describe_lost_work(loss.steps, loss.seconds, loss.source, loss.shares_machine)
            for loss in estimate_work_at_risk(job) or ()
        ],
        copy_message=describe_copy(job),
    )


def _list_incident_views(
    here: UseCases,
    job: Job,
    incidents: list[Incident],
    warnings: list[JobEvent],
    limit: int,
    cursor: str | None,
) -> tuple[list[IncidentView], str | None]:
    """Return a page of incidents with their costs and warnings, newest first, and the
    next cursor.
    """
    indexes, following = paginate(range(len(incidents))[::-1], limit, cursor)
    views = {
        index: IncidentView(
            incidents[index],
            warnings=job_warnings.select_incident_warnings(incidents[index], warnings),
        )
        for index in indexes
    }
    if not indexes or here.costs.currency is None:
        return [*views.values()], following
    costs = here.costs.sum_by_incident(job.id, incidents, indexes[-1])
    return [
        replace(view, cost=costs[index - indexes[-1]].cost()) for index, view in views.items()
    ], following


def _render_list(
    request: Request,
    here: UseCases,
    job: Job,
    kind: str,
    rows: Sequence[object],
    following: str | None,
    **more: Any,
) -> Response:
    return _page(
        request,
        "job/list.html",
        job=job,
        kind=kind,
        rows=rows,
        following=following,
        currency=here.costs.currency,
        **more,
    )


def _list_trials(here: UseCases, study: Job) -> list[Job]:
    """Return the newest trials, oldest first. Large specs need several pages."""
    trials, cursor = here.queries.jobs(None, {}, MEMBERS, None, member_of=study.id)
    while cursor and len(trials) < MEMBERS:
        more, cursor = here.queries.jobs(
            None, {}, MEMBERS - len(trials), cursor, member_of=study.id
        )
        trials += more
    return trials[::-1]
