"""The page of one job, its long lists, and the page of one incident.

An attempt is one placement of the job on nodes, and an incident is one failure with its recovery.
The job's ledger has its attempts, each with its time and cost. An open page polls: its script
fetches the page again every few seconds.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request, Response
from fastapi.concurrency import run_in_threadpool

from api.http import threads
from api.http.pagination import paginate
from api.pages import rendering
from api.pages.charts import bars, strips
from api.pages.charts.timeline import SHAPES, TimelinePoint, draw_timeline
from api.pages.views import incidents as incident_words
from api.pages.views import performance
from api.pages.views.gpu_chart import build_gpu_chart
from api.pages.views.job_actions import list_job_actions
from api.pages.views.timeline import (
    TimelineCurve,
    TimeRange,
    build_timeline,
    choose_main_metric,
    list_time_ranges,
)
from api.rest.dependencies import CursorParam, IncidentNumberParam, InjectedUseCases, JobRefParam
from api.rest.serializers.costs import serialize_totals
from api.rest.serializers.jobs import (
    serialize_attempt,
    serialize_checkpoint,
    serialize_event,
    serialize_incidents,
    serialize_jobs,
    serialize_rank,
)
from orchestrator.costs.service.costs import JobLedger
from orchestrator.errors import RefusedError, Unavailable
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import JobState
from orchestrator.storage.files import JobFileEntry
from orchestrator.storage.metric_history import MetricHistory
from orchestrator.use_cases import UseCases
from workers.contract.messages import Incident

# Rows on the job's page, and on the page of a list.
OVERVIEW_ROWS = 5
LIST_ROWS = 50
TIMELINE_POINTS = 400
TIMELINE_CHECKPOINTS = 200
# How long to wait for storage. If the curve is too slow for the first paint, a poll adds it.
FIRST_WAIT_S = 0.5
POLL_WAIT_S = 3.0
router = APIRouter(prefix="/jobs/{ref}")


def render_job_page(
    request: Request, use_cases: UseCases, job: Job, template: str, /, **values: Any
) -> Response:
    """Render a page about one job. The template sees the job as the REST API shows it."""
    [answer] = serialize_jobs(use_cases, [job])
    return rendering.render_page(
        request,
        template,
        job=answer,
        actions=list_job_actions(job),
        currency=use_cases.costs.currency,
        few=OVERVIEW_ROWS,
        bars=bars,
        shapes=SHAPES,
        performance=performance,
        words=incident_words,
        **values,
    )


def render_job_list(
    request: Request,
    use_cases: UseCases,
    job: Job,
    kind: str,
    rows: Sequence[object],
    next_cursor: str | None,
    **values: Any,
) -> Response:
    """Render one page of a job's list. ``kind`` names a macro in ``job/tables.html``."""
    values |= {"kind": kind, "rows": rows, "following": next_cursor}
    return render_job_page(request, use_cases, job, "job/list.html", **values)


@router.get("")
async def job_page(
    request: Request,
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    metric: str = "",
    span: Annotated[str, Query(alias="range")] = "all",
) -> Response:
    """Show a job's overview.

    An unknown metric or range shows the default, because both come and go while a job runs.
    """
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    ledger, incidents = await run_in_threadpool(_read_records, use_cases, job)
    attempts = [attempt for attempt, _ in ledger.attempts]
    time_ranges = (
        list_time_ranges(job, attempts, incidents, use_cases.clock.now()) if attempts else {}
    )
    if span not in time_ranges:
        span = "all"
    # The curve comes from storage, which may be slow. The first load waits only briefly, because a
    # later poll can add the curve.
    curve = TimelineCurve()
    if attempts:
        since = None if span == "all" else time_ranges[span].axis.low
        read = partial(_read_curve, use_cases.metrics_of(job), metric, since)
        wait_s = POLL_WAIT_S if rendering.is_poll(request) else FIRST_WAIT_S
        try:
            curve = await threads.storage_lane(job.spec.checkpoint.storage).run_within(wait_s, read)
        except Unavailable as error:
            curve = TimelineCurve(problem=str(error))
    outputs = await _list_outputs(use_cases, job)
    return await run_in_threadpool(
        _render_overview,
        request,
        use_cases,
        job,
        ledger,
        incidents,
        curve,
        time_ranges,
        span,
        outputs,
    )


async def _list_outputs(use_cases: UseCases, job: Job) -> list[JobFileEntry]:
    """Return the stored outputs of a job that has succeeded; none if its storage fails."""
    if job.spec.outputs and job.state is JobState.SUCCEEDED:
        with suppress(Unavailable, RefusedError):  # the list of all files shows the error
            return await threads.storage_lane(job.spec.checkpoint.storage).run_within(
                POLL_WAIT_S, lambda: use_cases.files_of(job).list_files_below("outputs")
            )
    return []


@router.get("/incidents")
def incidents_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    newest_first = use_cases.queries.brief_incidents(job.id)[::-1]
    page, next_cursor = paginate(newest_first, LIST_ROWS, cursor)
    rows = serialize_incidents(use_cases, job.id, page)
    return render_job_list(request, use_cases, job, "incidents", rows, next_cursor)


@router.get("/attempts")
def attempts_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    newest_first = use_cases.costs.ledger(job).attempts[::-1]
    page, next_cursor = paginate(newest_first, LIST_ROWS, cursor)
    rows = [
        (serialize_attempt(attempt), serialize_totals(totals, use_cases.costs.currency))
        for attempt, totals in page
    ]
    return render_job_list(request, use_cases, job, "attempts", rows, next_cursor)


@router.get("/ranks")
def ranks_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    values = _describe_ranks(use_cases.queries.attempt(job.id, job.attempt))
    rows, next_cursor = paginate(values["ranks"], 2 * LIST_ROWS, cursor)
    return render_job_list(request, use_cases, job, "ranks", rows, next_cursor, **values)


@router.get("/checkpoints")
def checkpoints_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    page, next_cursor = use_cases.queries.checkpoints(job.id, LIST_ROWS, cursor)
    rows = [serialize_checkpoint(checkpoint) for checkpoint in page]
    return render_job_list(request, use_cases, job, "checkpoints", rows, next_cursor)


@router.get("/events")
def events_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    page, next_cursor = use_cases.queries.events(job.id, LIST_ROWS, cursor, newest_first=True)
    rows = [serialize_event(event) for event in page]
    return render_job_list(request, use_cases, job, "events", rows, next_cursor)


@router.get("/incidents/{attempt}/{generation}")
def incident_page(
    request: Request,
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    attempt: IncidentNumberParam,
    generation: IncidentNumberParam,
    number: Annotated[int, Query(ge=0, le=10**9)] = 0,
) -> Response:
    job = use_cases.jobs.job(ref)
    # ``number`` counts the restarts of single ranks, from 1. 0 is the failure that ended the
    # generation.
    incident = use_cases.jobs.incident(job.id, attempt, generation, number)
    [answer] = serialize_incidents(use_cases, job.id, [incident])
    return render_job_page(request, use_cases, job, "job/incident.html", incident=answer)


def _read_records(use_cases: UseCases, job: Job) -> tuple[JobLedger, list[Incident]]:
    return use_cases.costs.ledger(job), use_cases.queries.brief_incidents(job.id)


def _read_curve(history: MetricHistory, wanted_metric: str, since: float | None) -> TimelineCurve:
    """Read the points of one metric from the Unix time ``since`` on; None: all of them.

    The history can be read only from a step, not from a time. So a first read of the whole curve
    finds the last step before ``since``. A second one spends all its points on the steps from
    there.
    """
    names = history.names()
    name = wanted_metric if wanted_metric in names else choose_main_metric(names)
    if name is None:
        return TimelineCurve()

    def read(from_step: int) -> list[TimelinePoint]:
        curve = history.curves([name], from_step, points=TIMELINE_POINTS).get(name, [])
        return [
            TimelinePoint(step, datetime.fromisoformat(at).timestamp(), mean, low, high)
            for step, at, mean, low, high in curve
        ]

    points = read(0)
    if since is not None:
        last_step_before = max((point.step for point in points if point.at < since), default=0)
        points = [point for point in read(last_step_before) if point.at >= since]
    return TimelineCurve(name, names, points)


def _render_overview(
    request: Request,
    use_cases: UseCases,
    job: Job,
    ledger: JobLedger,
    incidents: list[Incident],
    curve: TimelineCurve,
    time_ranges: dict[str, TimeRange],
    span: str,
    outputs: list[JobFileEntry],
) -> Response:
    """Render a job's main page. ``span``: the key of the time range that the charts show."""
    now = use_cases.clock.now()
    attempts = [attempt for attempt, _ in ledger.attempts]
    incident_answers = serialize_incidents(use_cases, job.id, incidents)
    checkpoints, _ = use_cases.queries.checkpoints(job.id, TIMELINE_CHECKPOINTS, None)
    # One extra event tells the template that there are more.
    events, _ = use_cases.queries.events(job.id, OVERVIEW_ROWS + 1, None, newest_first=True)
    gpu_chart = None
    if attempts and job.spec.resources.gpus_per_node:
        since = time_ranges[span].axis.low
        gpu_chart = build_gpu_chart(use_cases.queries.gpu_history(job.id), since, now)
    timeline = None
    if attempts:
        axis = time_ranges[span].axis
        timeline = build_timeline(axis, attempts, incident_answers, checkpoints, curve, now)
    return render_job_page(
        request,
        use_cases,
        job,
        "job/page.html",
        ledger=ledger,
        totals=serialize_totals(ledger.totals, use_cases.costs.currency),
        rail=strips.draw_progress_bar,
        main_metric=choose_main_metric(job.metrics),
        run=timeline,
        draw=draw_timeline,
        curve=curve,
        ranges=time_ranges,
        span=span,
        incidents=incident_answers,
        checkpoints=[serialize_checkpoint(checkpoint) for checkpoint in checkpoints],
        events=[serialize_event(event) for event in events],
        outputs=outputs,
        gpu_chart=gpu_chart,
        **_describe_ranks(ledger.newest),
    )


def _describe_ranks(attempt: Attempt | None) -> dict[str, Any]:
    """Return what a table of ranks needs: all ranks in their order, and how they compare."""
    reports = sorted(attempt.ranks if attempt else (), key=lambda report: report.rank)
    ranks = [serialize_rank(report) for report in reports]
    return {
        "ranks": ranks,
        "deviations": performance.compare_ranks(ranks),
        "has_attempt_ended": attempt is not None and attempt.outcome is not None,
    }
