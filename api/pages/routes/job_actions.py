"""Actions on a job. A GET asks for confirmation, and the POST to the same path acts."""

from __future__ import annotations

import uuid
from collections.abc import Callable

from fastapi import APIRouter, Request, Response
from pydantic import Field

from api.http import threads
from api.http.errors import ApiProblem
from api.pages.forms import Form, validated
from api.pages.rendering import TEMPLATES, page, redirect
from api.pages.views.job_actions import FAULTS, offered
from api.rest.dependencies import Ref, ServerContext
from api.rest.routes.jobs import ChangeRequest, DrillRequest

router = APIRouter(prefix="/jobs/{ref}", route_class=threads.Route)
TEMPLATES.globals["actions_of"] = offered


class DrillForm(DrillRequest):
    """Each confirmation has its own ``key``, so it injects at most one fault."""

    key: uuid.UUID = Field(default_factory=uuid.uuid4)


def _confirmation(action: str) -> Callable[..., Response]:
    def confirm(here: ServerContext, request: Request, ref: Ref) -> Response:
        return page(request, "job/confirm.html", job=here.service.job(ref), action=action, faults=FAULTS, key=uuid.uuid4())

    return confirm


for _action in ("cancel", "suspend", "resume", "drill", "delete"):
    router.add_api_route(f"/{_action}", _confirmation(_action))


@router.post("/cancel")
def cancel(here: ServerContext, ref: Ref, form: Form) -> Response:
    return redirect(f"/jobs/{here.service.cancel(ref, force='force' in form).id}")


@router.post("/suspend")
def suspend(here: ServerContext, ref: Ref) -> Response:
    return redirect(f"/jobs/{here.service.suspend(ref).id}")


@router.post("/resume")
def resume(here: ServerContext, ref: Ref) -> Response:
    return redirect(f"/jobs/{here.service.resume(ref).id}")


@router.get("/limit")
def confirm_limit(here: ServerContext, request: Request, ref: Ref) -> Response:
    job = here.service.job(ref)
    return page(request, "job/limit.html", job=job, forecast=here.costs.forecast([job])[job.id], currency=here.costs.currency)


@router.post("/limit")
def set_limit(here: ServerContext, ref: Ref, form: Form) -> Response:
    asked = validated(ChangeRequest, {"max_cost": form.get("max_cost", "")})
    job = here.service.set_max_cost(ref, asked.max_cost)
    return redirect(f"/jobs/{job.id}")


@router.post("/drill")
def drill(here: ServerContext, ref: Ref, form: Form) -> Response:
    asked = validated(DrillForm, form)
    if not here.use_ticket(f"drill {asked.key}", here.clock.now()):
        raise ApiProblem(409, "form_used", "this form was sent twice, and only the first time counts. See the job's events for the result")
    here.drills.drill(ref, asked.fault, asked.rank)
    return redirect(f"/jobs/{here.service.job(ref).id}")


@router.post("/delete")
def delete(here: ServerContext, ref: Ref) -> Response:
    here.deletion.delete(ref)
    return redirect("/jobs")
