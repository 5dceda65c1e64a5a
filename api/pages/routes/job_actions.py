"""Actions on a job. A GET asks for confirmation, and the POST to the same path acts."""

from __future__ import annotations

import uuid
from collections.abc import Callable

from fastapi import APIRouter, Request, Response
from pydantic import Field

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import HttpError
from api.pages.forms import CheckedForm, validate_form
from api.pages.rendering import redirect
from api.pages.routes.job import render_job_page
from api.pages.views.job_actions import FAULTS
from api.rest.dependencies import InjectedUseCases, JobRefParam
from api.rest.routes.jobs import DrillRequest

router = APIRouter(prefix="/jobs/{ref}")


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


for _action in ("cancel", "suspend", "resume", "drill", "delete"):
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
