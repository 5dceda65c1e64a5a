"""Actions on a job. A GET asks for confirmation, and the POST to the same path acts."""

from __future__ import annotations

import uuid
from collections.abc import Callable

from fastapi import APIRouter, Request, Response
from pydantic import Field

from api.http import threads
from api.http.errors import HttpError
from api.pages.forms import CheckedForm, validate_form
from api.pages.rendering import TEMPLATES, redirect, render_page
from api.pages.views.job_actions import FAULTS, list_job_actions
from api.rest.dependencies import JobRefParam, ServerContext
from api.rest.routes.jobs import ChangeRequest, DrillRequest

router = APIRouter(prefix="/jobs/{ref}", route_class=threads.PooledRoute)
TEMPLATES.globals["actions_of"] = list_job_actions


class DrillForm(DrillRequest):
    """Each confirmation has its own ``key``, so it injects at most one fault."""

    key: uuid.UUID = Field(default_factory=uuid.uuid4)


def _make_confirmation_route(action: str) -> Callable[..., Response]:
    def confirm(here: ServerContext, request: Request, ref: JobRefParam) -> Response:
        return render_page(
            request,
            "job/confirm.html",
            job=here.service.job(ref),
            action=action,
            faults=FAULTS,
            key=uuid.uuid4(),
        )

    return confirm


for _action in ("cancel", "suspend", "resume", "drill", "delete"):
    router.add_api_route(f"/{_action}", _make_confirmation_route(_action))


@router.post("/cancel")
def cancel(here: ServerContext, ref: JobRefParam, form: CheckedForm) -> Response:
    return redirect(f"/jobs/{here.service.cancel(ref, force='force' in form).id}")


@router.post("/suspend")
def suspend(here: ServerContext, ref: JobRefParam) -> Response:
    return redirect(f"/jobs/{here.service.suspend(ref).id}")


@router.post("/resume")
def resume(here: ServerContext, ref: JobRefParam) -> Response:
    return redirect(f"/jobs/{here.service.resume(ref).id}")


@router.get("/limit")
def confirm_limit(here: ServerContext, request: Request, ref: JobRefParam) -> Response:
    job = here.service.job(ref)
    return render_page(
        request,
        "job/limit.html",
        job=job,
        forecast=here.costs.forecast([job])[job.id],
        currency=here.costs.currency,
    )


@router.post("/limit")
def set_limit(here: ServerContext, ref: JobRefParam, form: CheckedForm) -> Response:
    change = validate_form(ChangeRequest, {"max_cost": form.get("max_cost", "")})
    job = here.service.set_max_cost(ref, change.max_cost)
    return redirect(f"/jobs/{job.id}")


@router.post("/drill")
def drill(here: ServerContext, ref: JobRefParam, form: CheckedForm) -> Response:
    drill_form = validate_form(DrillForm, form)
    # A drill injects a real fault. Use up the form's key, so that sending the form twice injects
    # only one.
    if not here.use_ticket(f"drill {drill_form.key}", here.clock.now()):
        raise HttpError(
            409,
            "form_used",
            "this form was sent twice, and only the first time counts. "
            "See the job's events for the result",
        )
    here.drills.drill(ref, drill_form.fault, drill_form.rank)
    return redirect(f"/jobs/{here.service.job(ref).id}")


@router.post("/delete")
def delete(here: ServerContext, ref: JobRefParam) -> Response:
    here.deletion.delete(ref)
    return redirect("/jobs")
