"""The tabs of one job, the page of one incident, and the actions on a job.

Each tab has its own address, below the same head. An open page polls: its script fetches the page
again every few seconds. For an action, a GET asks for confirmation, and the POST to the same path
acts.
"""

import uuid
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import BeforeValidator, Field, NonNegativeInt

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import HttpError
from api.http.formats import paginate
from api.pages import rendering
from api.pages.formats import LAST_TIME
from api.pages.rendering import CheckedForm, redirect, validate_form
from api.pages.views import incidents as incident_words
from api.pages.views import job_chart, performance
from api.pages.views.charts import GpuSignal, build_heat_map
from api.pages.views.job_chart import MetricCurve, TimeSpan
from api.pages.views.job_forms import FAULTS, list_job_actions
from api.rest.dependencies import CursorParam, IncidentNumberParam, InjectedUseCases, JobRefParam
from api.rest.routes.files import STORAGE
from api.rest.routes.jobs import DrillRequest
from api.rest.serializers import (
    serialize_checkpoint,
    serialize_event,
    serialize_incidents,
    serialize_jobs,
    serialize_rank,
    serialize_totals,
)
from keepstep.protocol.status_page import MAX_STEP
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.model.storage_use import JobFilter
from orchestrator.storage.metric_history import MetricHistory
from orchestrator.use_cases import UseCases

router = APIRouter(prefix="/jobs/{ref}")

LIST_ROWS = 50
FILE_ROWS = 200
CURVE_POINTS = 400
MARKED_INCIDENTS = 200  # the newest in a chart's range
# How long to wait for storage. If the curve is too slow for the first paint, a poll adds it.
FIRST_WAIT_S = 0.5
POLL_WAIT_S = 3.0
SecondsParam = Annotated[float, Query(ge=0, le=LAST_TIME, description="Seconds, 0 or more.")]
OptionalNumberParam = Annotated[
    NonNegativeInt | None,
    BeforeValidator(lambda text: text or None),
    Query(description="0 or more; empty means all."),
]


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
        performance=performance,
        words=incident_words,
        **values,
    )


def _render_tab(
    request: Request, use_cases: UseCases, job: Job, tab: str, /, **values: Any
) -> Response:
    """Render the job's head, and the template ``tab`` below it."""
    ledger = use_cases.costs.ledger(job)
    incidents = use_cases.queries.brief_incidents(job.id)
    reports = sorted(ledger.newest.ranks if ledger.newest else (), key=lambda report: report.rank)
    checkpoints, _ = use_cases.queries.checkpoints(job.id, LIST_ROWS, None)
    intact = (serialize_checkpoint(each) for each in checkpoints if each.problem is None)
    return render_job_page(
        request,
        use_cases,
        job,
        f"job/tabs/{tab}.html",
        tab=tab,
        ledger=ledger,
        totals=serialize_totals(ledger.totals, use_cases.costs.currency),
        ranks=[serialize_rank(report) for report in reports],
        main_metric=job_chart.choose_main_metric(job.metrics),
        incident_count=len(incidents),
        last_incident=next(iter(serialize_incidents(use_cases, job.id, incidents[-1:])), None),
        newest_checkpoint=next(intact, None),
        newest_retry=use_cases.queries.find_newest_retry(job.id) if job.state.final else None,
        **values,
    )


@router.get("")
async def job_page(
    request: Request,
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    metric: str = "",
    gpu: GpuSignal = "use",
    last: SecondsParam = 0,
    since: SecondsParam = 0,
    until: SecondsParam = LAST_TIME,
) -> Response:
    """Show a job's charts: its ``last`` seconds, or from the Unix time ``since`` to ``until``.

    An unknown metric shows the default, because metrics come and go while a job runs.
    """
    job = await run_in_threadpool(use_cases.jobs.job, ref)
    attempts = await run_in_threadpool(lambda: use_cases.queries.attempts(job.id, brief=True))
    suspended_at = job.suspended_at if job.state is JobState.SUSPENDED else None
    end = job.ended_at or suspended_at or use_cases.clock.now()
    whole_run = TimeSpan(attempts[0].created_at if attempts else end, end)
    span = TimeSpan(max(whole_run.start, end - last if last else since), min(end, until))
    if span.start >= span.end:
        span = whole_run
    wait_s = POLL_WAIT_S if rendering.is_poll(request) else FIRST_WAIT_S
    read = partial(_read_curve, use_cases.metrics_of(job), metric, span)
    try:
        curve = await threads.storage_lane(job.spec.checkpoint.storage).run_within(wait_s, read)
    except Unavailable as error:
        curve = MetricCurve(problem=str(error))

    def render() -> Response:
        gpus = build_heat_map(use_cases.queries.gpu_history(job.id), gpu, *span)
        earlier = [one for one in use_cases.queries.brief_incidents(job.id) if one.at <= span.end]
        incidents = serialize_incidents(use_cases, job.id, earlier[-MARKED_INCIDENTS:])
        return _render_tab(
            request,
            use_cases,
            job,
            "overview",
            figure=job_chart.build_job_chart(span, curve, gpus, attempts, incidents, job.id),
            curve=curve,
            menu=job_chart.list_menu(curve.names, curve.name),
            incidents=incidents,
            gpu=gpu,
            last=last,
            span=span,
            whole_run=whole_run,
        )

    return await run_in_threadpool(render)


def _read_curve(history: MetricHistory, wanted_metric: str, span: TimeSpan) -> MetricCurve:
    """Read the points of one metric within ``span``, and their two neighbors.

    The history can be read only by steps. So a first read of the whole curve finds the steps around
    ``span``, and a second one spends all its points on those between.
    """
    names = history.names()
    name = wanted_metric if wanted_metric in names else job_chart.choose_main_metric(names)
    if name is None:
        return MetricCurve()

    def read(first: int, last: int) -> list[job_chart.CurvePoint]:
        curves = history.curves([name], first, last, CURVE_POINTS)
        return job_chart.parse_points(curves.get(name, []))

    points = read(0, MAX_STEP)
    first = max((point.step for point in points if point.at < span.start), default=0)
    last = min((point.step for point in points if point.at > span.end), default=MAX_STEP)
    if (first, last) != (0, MAX_STEP):
        points = read(first, last)
    return MetricCurve(name, names, points)


@router.get("/logs")
def log_page(
    request: Request,
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    rank: OptionalNumberParam = None,
    generation: OptionalNumberParam = None,
) -> Response:
    """Show the frame of the log. Its script loads the lines from the REST API."""
    wanted = {"rank": rank, "generation": generation}
    return _render_tab(request, use_cases, use_cases.jobs.job(ref), "logs", wanted=wanted)


@router.get("/incidents")
def incidents_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    page, following = paginate(use_cases.queries.brief_incidents(job.id)[::-1], LIST_ROWS, cursor)
    rows = serialize_incidents(use_cases, job.id, page)
    return _render_tab(request, use_cases, job, "incidents", rows=rows, following=following)


@router.get("/goodput")
def goodput_page(request: Request, use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    return _render_tab(request, use_cases, use_cases.jobs.job(ref), "goodput")


@router.get("/ranks")
def ranks_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    select_page = partial(paginate, limit=2 * LIST_ROWS, cursor=cursor)
    return _render_tab(request, use_cases, use_cases.jobs.job(ref), "ranks", paginate=select_page)


@router.get("/checkpoints")
def checkpoints_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    page, following = use_cases.queries.checkpoints(job.id, LIST_ROWS, cursor)
    rows = [serialize_checkpoint(checkpoint) for checkpoint in page]
    stored = use_cases.storage_use.list_jobs(JobFilter(job.id))
    return _render_tab(
        request, use_cases, job, "checkpoints", rows=rows, following=following, stored=stored
    )


@router.post("/save")
@threads.in_own_lane
def save_checkpoint(use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    return redirect(
        f"/jobs/{use_cases.inspection.request_checkpoint(ref).job_id}/checkpoints?asked=1"
    )


@router.get("/files")
async def files_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    def render() -> Response:
        job = use_cases.jobs.job(ref)
        # A poll updates only the head, because listing a folder can take long.
        files = [] if rendering.is_poll(request) else use_cases.files_of(job).list_files_below()
        rows, following = paginate(files, FILE_ROWS, cursor)
        return _render_tab(request, use_cases, job, "files", rows=rows, following=following)

    return await STORAGE.run_with_timeout(render)


@router.get("/events")
def events_page(
    request: Request, use_cases: InjectedUseCases, ref: JobRefParam, cursor: CursorParam = None
) -> Response:
    job = use_cases.jobs.job(ref)
    page, following = use_cases.queries.events(job.id, LIST_ROWS, cursor, newest_first=True)
    rows = [serialize_event(event) for event in page]
    return _render_tab(request, use_cases, job, "events", rows=rows, following=following)


@router.get("/spec")
def spec_page(request: Request, use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    return _render_tab(request, use_cases, use_cases.jobs.job(ref), "spec")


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
    # ``number`` is above 0 only for the restarts of single ranks in release 0.3.
    incident = use_cases.jobs.incident(job.id, attempt, generation, number)
    [answer] = serialize_incidents(use_cases, job.id, [incident])
    return render_job_page(request, use_cases, job, "job/incident.html", incident=answer)


class LimitForm(RequestBody):
    max_cost: float


class DrillForm(DrillRequest):
    """Each confirmation has its own ``key``, so it injects at most one fault."""

    key: uuid.UUID = Field(default_factory=uuid.uuid4)


def _make_confirmation_route(action: str) -> Callable[..., Response]:
    """Return the GET handler for the page that asks the user to confirm ``action``."""

    def confirm(use_cases: InjectedUseCases, request: Request, ref: JobRefParam) -> Response:
        return render_job_page(
            request,
            use_cases,
            use_cases.jobs.job(ref),
            "job/confirm.html",
            action=action,
            # These are for a drill's form: the faults to choose from, and a one-time key that keeps
            # a form that is sent twice from injecting two faults.
            faults=FAULTS,
            key=uuid.uuid4(),
        )

    return confirm


for _action in ("cancel", "suspend", "resume", "drill", "delete", "delete-checkpoints"):
    router.add_api_route(f"/{_action}", _make_confirmation_route(_action))


@router.post("/cancel")
def cancel(use_cases: InjectedUseCases, ref: JobRefParam, form: CheckedForm) -> Response:
    return redirect(f"/jobs/{use_cases.jobs.cancel(ref, force='force' in form).id}")


@router.post("/suspend")
def suspend(use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    return redirect(f"/jobs/{use_cases.jobs.suspend(ref).id}")


@router.post("/resume")
def resume(use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    return redirect(f"/jobs/{use_cases.jobs.resume(ref).id}")


@router.get("/limit")
def confirm_limit(use_cases: InjectedUseCases, request: Request, ref: JobRefParam) -> Response:
    return render_job_page(request, use_cases, use_cases.jobs.job(ref), "job/limit.html")


@router.post("/limit")
def set_limit(use_cases: InjectedUseCases, ref: JobRefParam, form: CheckedForm) -> Response:
    limit_form = validate_form(LimitForm, form)
    job = use_cases.jobs.change(ref, {"max_cost": limit_form.max_cost})
    return redirect(f"/jobs/{job.id}")


@router.post("/drill")
@threads.in_own_lane
def drill(use_cases: InjectedUseCases, ref: JobRefParam, form: CheckedForm) -> Response:
    drill_form = validate_form(DrillForm, form)
    # A drill injects a real fault. Use up the form's key, so that sending the form twice injects
    # only one.
    if not use_cases.use_ticket(f"drill {drill_form.key}", use_cases.clock.now()):
        raise HttpError(
            409,
            "form_used",
            "this form was sent twice, and only the first time counts. "
            "See the job's events for the result",
        )
    use_cases.drills.drill(ref, drill_form.fault, drill_form.rank)
    return redirect(f"/jobs/{use_cases.jobs.job(ref).id}")


@router.post("/delete")
@threads.in_own_lane
def delete(use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    use_cases.deletion.delete(ref)
    return redirect("/jobs")


@router.post("/delete-checkpoints")
@threads.in_own_lane
def delete_checkpoints(use_cases: InjectedUseCases, ref: JobRefParam) -> Response:
    use_cases.deletion.delete_checkpoints(ref)
    return redirect(f"/jobs/{ref}/checkpoints")
