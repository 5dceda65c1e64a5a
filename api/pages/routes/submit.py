"""Submits and retries jobs in three stages: edit the spec, review it with its plan, start.

``parent`` is the job to retry, or None for a new job.

Invariants: the form carries all state; only "start" creates a job; each review has its own
idempotency key, so it starts at most one.
"""

import uuid
from typing import IO, Literal

from fastapi import APIRouter, Request, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel, Field

from api.http import threads
from api.http.errors import HttpError
from api.pages import rendering
from api.pages.rendering import redirect, render_page
from api.pages.views import job_forms
from api.rest.dependencies import InjectedUseCases, JobRefParam
from api.rest.routes.jobs import RetryRequest, fingerprint_spec
from api.rest.serializers import serialize_plan
from api.rest.submissions import LIMITS, stage_code, store_code
from keepstep.client.errors import BadInput
from orchestrator.errors import ForbiddenError, NotFoundError, RefusedError, Unavailable
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.rules.lifecycle.allowed_requests import JobVerb
from orchestrator.jobs.rules.submission import (
    chosen_values,
    list_unset_fields,
    reopen_resources,
)
from orchestrator.jobs.service.service import require_verb_allowed
from orchestrator.jobs.spec.changes import with_changes
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.storage.bundles import BadBundleError
from orchestrator.use_cases import UseCases

router = APIRouter()
THREADS = threads.Lane("submit-form")


class SubmissionDraft(BaseModel):
    """The fields of the form.

    ``bundle``: code that was chosen at an earlier stage. ``code_of``: another job, whose code to
    use. ``step``: where a retry starts. ``key``: the idempotency key.
    """

    stage: Literal["edit", "review", "start"] = "review"
    spec: str = ""
    bundle: str = Field(default="", max_length=64, description="A SHA-256, 64 hex digits.")
    code_of: str = Field(
        default="", max_length=200, description="A job's id or name, at most 200 characters."
    )
    step: str = Field(default="", max_length=200, description="A number, at most 200 characters.")
    key: uuid.UUID = Field(default_factory=uuid.uuid4)

    def start_step(self) -> int | None:
        return rendering.validate_form(RetryRequest, {"step": self.step}).step


@router.get("/submit")
def submit_form(request: Request) -> Response:
    return _render_editor(request, parent=None, draft=SubmissionDraft(spec=job_forms.EXAMPLE))


@router.get("/jobs/{ref}/retry")
def retry_form(use_cases: InjectedUseCases, request: Request, ref: JobRefParam) -> Response:
    parent = use_cases.jobs.job(ref)
    require_verb_allowed(JobVerb.RETRY, parent)
    return _render_editor(
        request, parent, SubmissionDraft(spec=job_forms.format_spec(_submitted_spec(parent)))
    )


@router.post("/submit")
async def submit(
    use_cases: InjectedUseCases, request: Request, form: rendering.CheckedForm
) -> Response:
    draft = rendering.validate_form(SubmissionDraft, form)
    return await _handle_stage(use_cases, request, parent=None, draft=draft)


@router.post("/jobs/{ref}/retry")
async def retry(
    use_cases: InjectedUseCases, request: Request, ref: JobRefParam, form: rendering.CheckedForm
) -> Response:
    parent = await run_in_threadpool(use_cases.jobs.job, ref)
    draft = rendering.validate_form(SubmissionDraft, form)
    return await _handle_stage(use_cases, request, parent, draft)


async def _handle_stage(
    use_cases: UseCases, request: Request, parent: Job | None, draft: SubmissionDraft
) -> Response:
    """Go to the stage that the form asks for. After an error, show the editor again with it.

    ``parent``: the job to retry; None for a new job.
    """
    if draft.stage != "start":
        # Only the stage "start" creates a job, so the audit log must not call the others a submit.
        use_cases.principal.audit(action="JobDraft")
    if draft.stage == "edit":
        return _render_editor(request, parent, draft)
    try:
        draft.bundle = await _choose_bundle(use_cases, draft, rendering.get_uploaded_file(request))
        draft.code_of = ""  # from now on, ``bundle`` names that code
        spec = await THREADS.run(
            job_forms.parse_spec,
            use_cases,
            draft.spec,
            draft.bundle,
            parent.spec if parent else None,
        )
        if spec.bundle is not None:
            # Renewing the bundle keeps it from being removed before the job is saved.
            is_stored = await threads.BUNDLES.run_with_timeout(use_cases.bundles.renew, spec.bundle)
            if not is_stored:
                raise InvalidSpecError(
                    FieldError("bundle", "the server does not have this code; choose a zip")
                )
        if draft.stage == "review":
            return await THREADS.run_with_timeout(
                _render_review, use_cases, request, parent, draft, spec
            )
        job = await THREADS.run(_start_job, use_cases, parent, draft, spec)
        return redirect(f"/jobs/{job.id}")
    except (
        HttpError,
        BadBundleError,
        BadInput,
        ForbiddenError,
        InvalidSpecError,
        NotFoundError,
        RefusedError,
    ) as error:
        return _render_editor(request, parent, draft, 422, *_list_problems(error))
    except Unavailable as error:
        # A start may have created the job before it failed.
        advice = (
            "check the list of jobs before you try again" if draft.stage == "start" else "try again"
        )
        return _render_editor(request, parent, draft, 503, FieldError("", f"{error}; {advice}"))


async def _choose_bundle(
    use_cases: UseCases, draft: SubmissionDraft, upload: IO[bytes] | None
) -> str:
    """Return the bundle that the form chooses; empty if it leaves that to the spec."""
    if upload is not None and draft.code_of:
        raise InvalidSpecError(FieldError("code", "choose either a zip or another job, not both"))
    if upload is not None:
        with upload:
            command = await THREADS.run(job_forms.read_command, draft.spec)
            async with stage_code(upload, command) as code:
                await store_code(use_cases, code)
        return code.sha256
    if not draft.code_of:
        return draft.bundle
    source = await run_in_threadpool(use_cases.jobs.job, draft.code_of.strip())
    if source.spec.bundle is None:
        raise InvalidSpecError(
            FieldError("code", f"job {source.id} has no code; choose another job or a zip")
        )
    return source.spec.bundle


def _render_review(
    use_cases: UseCases, request: Request, parent: Job | None, draft: SubmissionDraft, spec: JobSpec
) -> Response:
    """Render the stage before the start: the full spec, what a retry changes, and the plan."""
    changes = job_forms.diff_specs(_submitted_spec(parent), spec) if parent else {}
    # ``origin`` is the checkpoint that the job would start from, if any.
    if parent is None:
        origin = use_cases.validator.starts_from(use_cases.validator.with_defaults(spec))
    else:
        # A retry is submitted as changes to its parent's spec, so review the result of applying
        # them.
        spec = with_changes(_submitted_spec(parent), changes)
        origin = use_cases.submission.retry_starts_from(parent, draft.start_step())
    # Fill in the resources that KeepStep chooses. The plan says where the job would run, or why it
    # would wait.
    complete_spec = use_cases.validator.with_defaults(spec)
    warnings = use_cases.validator.check_script(complete_spec)
    plan = serialize_plan(
        use_cases.planner.plan(complete_spec),
        origin,
        complete_spec,
        chosen_values(complete_spec, list_unset_fields(spec)),
        warnings,
    )
    template_values = {
        "spec": complete_spec,
        "yaml": job_forms.format_spec(spec),
        "changed": sorted(changes),
        "plan": plan,
    }
    return render_page(
        request, "submit/review.html", 200, parent=parent, draft=draft, **template_values
    )


def _submitted_spec(job: Job) -> JobSpec:
    """Return the job's spec as it was submitted, without the resources that KeepStep chose."""
    return reopen_resources(job.spec, job.chosen)


def _start_job(
    use_cases: UseCases, parent: Job | None, draft: SubmissionDraft, spec: JobSpec
) -> Job:
    """Submit or retry the job. If the form was sent before, its key returns the same job again."""
    if parent is None:
        job, _ = use_cases.submission.submit(spec, str(draft.key), fingerprint_spec(spec))
        return job
    start_step = draft.start_step()
    changes = job_forms.diff_specs(_submitted_spec(parent), spec)
    job, _ = use_cases.submission.retry(parent.id, start_step, str(draft.key), changes)
    return job


def _render_editor(
    request: Request,
    parent: Job | None,
    draft: SubmissionDraft,
    status: int = 200,
    *problems: FieldError,
) -> Response:
    return render_page(
        request,
        "submit/edit.html",
        status,
        parent=parent,
        draft=draft,
        problems=problems,
        limits=LIMITS,
    )


def _list_problems(error: Exception) -> list[FieldError]:
    """Convert an error to what the editor shows. An empty field name means the whole form."""
    match error:
        case InvalidSpecError():
            return list(error.problems)
        case HttpError():
            return [FieldError(each["field"], each["message"]) for each in error.errors]
        case BadInput():
            return [FieldError("", line) for line in error.lines]
    return [FieldError("code" if isinstance(error, BadBundleError) else "", str(error))]
