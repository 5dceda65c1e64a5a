"""Submits and retries jobs in three stages: edit the spec, review it with its plan, start.

Invariants: the form carries all state; only "start" creates a job; each review has its own idempotency key, so it starts at most one.
"""

from __future__ import annotations

import uuid
from typing import IO, Literal

from fastapi import APIRouter, Request, Response
from pydantic import BaseModel, Field

from api.http import threads
from api.http.errors import ApiProblem
from api.pages import forms
from api.pages.rendering import page, redirect
from api.pages.views import spec_form
from api.rest.dependencies import Ref, ServerContext
from api.rest.routes.jobs import RetryRequest, fingerprint
from api.rest.serializers.jobs import plan_answer
from api.rest.submissions import LIMITS, stage_code, store_code
from keepstep.client.errors import BadInput
from orchestrator.adapters.storage.zip_check import BadBundle
from orchestrator.core.lifecycle.allowed_requests import Verb
from orchestrator.core.model.entities import Job
from orchestrator.core.spec.changes import with_changes
from orchestrator.core.spec.errors import FieldError, InvalidSpec
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.core.submission.spec_defaults import chosen_values, open_fields, reopen_resources
from orchestrator.errors import Forbidden, NotFound, Refused, Unavailable
from orchestrator.services.jobs.service import check
from orchestrator.use_cases import UseCases

router = APIRouter(route_class=threads.Route)
THREADS = threads.Threads("submit-form")


class Draft(BaseModel):
    """The fields of the form. ``bundle``: code that was chosen at an earlier stage. ``step``: where a retry starts."""

    stage: Literal["edit", "review", "start"] = "review"
    spec: str = ""
    bundle: str = Field(default="", max_length=64, description="A SHA-256, 64 hex digits.")
    code_of: str = Field(default="", max_length=200, description="A job's id or name, at most 200 characters.")
    step: str = Field(default="", max_length=200, description="A number, at most 200 characters.")
    key: uuid.UUID = Field(default_factory=uuid.uuid4)

    def start_step(self) -> int | None:
        return forms.validated(RetryRequest, {"step": self.step}).step


@router.get("/submit")
def submit_form(request: Request) -> Response:
    return _editor(request, None, Draft(spec=spec_form.EXAMPLE))


@router.get("/jobs/{ref}/retry")
def retry_form(here: ServerContext, request: Request, ref: Ref) -> Response:
    parent = here.service.job(ref)
    check(Verb.RETRY, parent)
    return _editor(request, parent, Draft(spec=spec_form.as_yaml(_as_given(parent))))


@router.post("/submit")
async def submit(here: ServerContext, request: Request, form: forms.Form) -> Response:
    return await _advance(here, request, None, forms.validated(Draft, form))


@router.post("/jobs/{ref}/retry")
async def retry(here: ServerContext, request: Request, ref: Ref, form: forms.Form) -> Response:
    return await _advance(here, request, await THREADS.run(here.service.job, ref), forms.validated(Draft, form))


async def _advance(here: UseCases, request: Request, parent: Job | None, draft: Draft) -> Response:
    """Go to the stage that the form asks for, or back to the editor with what was typed and what is wrong."""
    if draft.stage != "start":
        here.principal.audit(action="JobDraft")
    if draft.stage == "edit":
        return _editor(request, parent, draft)
    try:
        draft.bundle, draft.code_of = await _chosen_code(here, draft, forms.file_of(request)), ""
        spec = await THREADS.run(spec_form.read, draft.spec, draft.bundle, parent.spec if parent else None)
        if spec.bundle is not None and not await threads.BUNDLES.ask(here.bundles.renew, spec.bundle):
            raise InvalidSpec(FieldError("bundle", "the server does not have this code; choose a zip"))
        if draft.stage == "review":
            return await THREADS.ask(_review, here, request, parent, draft, spec)
        return redirect(f"/jobs/{(await THREADS.run(_start, here, parent, draft, spec)).id}")
    except (ApiProblem, BadBundle, BadInput, Forbidden, InvalidSpec, NotFound, Refused) as error:
        return _editor(request, parent, draft, 422, *_problems(error))
    except Unavailable as error:
        advice = "check the list of jobs before you try again" if draft.stage == "start" else "try again"
        return _editor(request, parent, draft, 503, FieldError("", f"{error}; {advice}"))


async def _chosen_code(here: UseCases, draft: Draft, upload: IO[bytes] | None) -> str:
    """Return the bundle that the form chooses; empty if it leaves that to the spec."""
    if upload is not None and draft.code_of:
        raise InvalidSpec(FieldError("code", "choose either a zip or another job, not both"))
    if upload is not None:
        with upload:
            async with stage_code(upload) as code:
                await store_code(here, code)
        return code.sha256
    if not draft.code_of:
        return draft.bundle
    source = await THREADS.run(here.service.job, draft.code_of.strip())
    if source.spec.bundle is None:
        raise InvalidSpec(FieldError("code", f"job {source.id} has no code; choose another job or a zip"))
    return source.spec.bundle


def _review(here: UseCases, request: Request, parent: Job | None, draft: Draft, spec: JobSpec) -> Response:
    changes = spec_form.changes(_as_given(parent), spec) if parent else {}
    if parent is None:
        origin = here.validator.starts_from(here.validator.with_defaults(spec))
    else:
        spec, origin = with_changes(_as_given(parent), changes), here.submission.retry_starts_from(parent, draft.start_step())
    complete = here.validator.with_defaults(spec)
    warnings = here.validator.check_script(complete)
    plan = plan_answer(here.planner.plan(complete), origin, complete.caveat, chosen_values(complete, open_fields(spec)), warnings)
    shown = {"spec": complete, "yaml": spec_form.as_yaml(spec), "changed": sorted(changes), "plan": plan}
    return page(request, "submit/review.html", 200, parent=parent, draft=draft, **shown)


def _as_given(job: Job) -> JobSpec:
    return reopen_resources(job.spec, job.chosen)


def _start(here: UseCases, parent: Job | None, draft: Draft, spec: JobSpec) -> Job:
    if parent is None:
        return here.submission.submit(spec, str(draft.key), fingerprint(spec))[0]
    return here.submission.retry(parent.id, draft.start_step(), str(draft.key), spec_form.changes(_as_given(parent), spec))[0]


def _editor(request: Request, parent: Job | None, draft: Draft, status: int = 200, *problems: FieldError) -> Response:
    return page(request, "submit/edit.html", status, parent=parent, draft=draft, problems=problems, limits=LIMITS)


def _problems(error: Exception) -> list[FieldError]:
    match error:
        case InvalidSpec():
            return list(error.problems)
        case ApiProblem():
            return [FieldError(each["field"], each["message"]) for each in error.errors]
        case BadInput():
            return [FieldError("", line) for line in error.lines]
    return [FieldError("code" if isinstance(error, BadBundle) else "", str(error))]
