"""Operations on jobs."""

import hashlib
import json
from typing import Annotated, Any

from fastapi import APIRouter, Body, Depends, Header, Query, Request, Response
from pydantic import (
    Field,
    JsonValue,
    StringConstraints,
    TypeAdapter,
    ValidationError,
    model_validator,
)

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import error_responses, validation_error
from api.http.formats import Page
from api.rest.dependencies import CursorParam, InjectedUseCases, JobRefParam, LimitParam
from api.rest.serializers import serialize_jobs, serialize_plan
from api.rest.submissions import (
    ADMISSION,
    JobSubmission,
    describe_body,
    read_submission,
    store_code,
)
from keepstep import schemas
from keepstep.schemas.jobs import DrillFault
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.submission import chosen_values, list_unset_fields
from orchestrator.jobs.service.secrets import masking_warnings
from orchestrator.jobs.spec.job_spec import JobSpec, split_secret_values
from orchestrator.jobs.spec.sections import FOLLOW_GPUS, MAX_WORLD_SIZE
from orchestrator.jobs.spec.value_types import LabelName, LabelValue, OrLatest, make_spec_error
from orchestrator.use_cases import UseCases

router = APIRouter(prefix="/jobs", tags=["jobs"])
LABELS = TypeAdapter(dict[LabelName, LabelValue])
LabelFilter = Annotated[str, StringConstraints(max_length=264)]
LABEL_QUERY = Query(
    max_length=16,
    description=(
        "Only jobs with this label: `name=value`, up to 264 characters. Up to 16 labels; "
        "all must match."
    ),
)
ProjectParam = Annotated[
    str, Query(max_length=63, description="Only jobs of this project, up to 63 characters.")
]


class CancelRequest(RequestBody):
    """How to cancel a job."""

    grace_s: float | None = Field(
        None,
        ge=0,
        le=3600,
        allow_inf_nan=False,
        description="Seconds between SIGTERM and SIGKILL, 0 to 3600. Default: as in the job spec.",
    )
    force: bool = Field(False, description="Send SIGKILL at once, and write no final checkpoint.")

    @model_validator(mode="after")
    def _refuse_force_with_grace(self) -> CancelRequest:
        if self.force and self.grace_s is not None:
            raise make_spec_error(
                "use either force or grace_s, not both; force means a grace of 0 s", "force"
            )
        return self


class RetryRequest(RequestBody):
    """How to run a job again."""

    step: Annotated[int | None, Field(ge=1, lt=2**53), OrLatest] = Field(
        None,
        description=(
            "Start from the checkpoint of this step, at least 1. "
            "Default: `latest`, the newest intact checkpoint."
        ),
    )
    set: dict[str, JsonValue] = Field(
        default_factory=dict,
        description=(
            "Fields of the job spec to change. Use dotted names (`checkpoint.every_steps`, "
            '`env.LR`) or part of a job spec (`{"env": {"LR": "1e-4"}}`). Everything else stays '
            "the same. null removes an entry from `env`, `secrets` or `labels`. To run changed "
            "code, set `bundle`. You cannot change `start_from`."
        ),
        examples=[{"env.LR": "1e-4", "checkpoint.every_steps": 50}],
    )
    command: list[str] | None = Field(
        None, description="A new `command` for the job spec. Default: the same command."
    )

    @property
    def changes(self) -> dict[str, Any]:
        """All changes to the spec: ``set``, plus ``command`` if there is one."""
        return self.set if self.command is None else {**self.set, "command": self.command}

    @model_validator(mode="after")
    def _refuse_two_commands(self) -> RetryRequest:
        if self.command is not None and "command" in self.set:
            raise make_spec_error("is also in `set`; give it only once", "command")
        return self


class ChangeRequest(RequestBody):
    """What to change while the job is active. A field that you leave out stays as it is."""

    set: dict[str, JsonValue] = Field(
        min_length=1,
        description=(
            "New values by dotted name: `priority`, `max_cost` and `timeouts.run_hours` "
            "(null: no limit), "
            "`preemptible` (only true), `restart.max_user_errors`, "
            "`restart.max_infrastructure`, `restart.window_hours`, "
            "and `secrets.NAME` for a secret that the job has. "
            "Ranks get a secret at their next start."
        ),
        examples=[{"priority": 70}],
    )


class DrillRequest(RequestBody):
    """The fault to inject."""

    fault: DrillFault = Field(
        description=(
            "kill: send SIGKILL to the rank. stop: send SIGSTOP to the rank. "
            "hang: block the rank's main thread forever. "
            "oom: let the rank run out of memory in a small cgroup, "
            "or raise MemoryError if KeepStep cannot create one. exit: let the rank exit. "
            "agent: kill KeepStep's process on the rank's node. "
            "gpu: play a fatal XID through the monitor of the rank's node, so that all jobs leave "
            "that node. It returns by itself. You also need the right to drain nodes. "
            "corrupt_checkpoint: change one byte of the newest complete checkpoint (ignores "
            "`rank`), unless it is pinned or another job needs it."
        )
    )
    rank: int = Field(
        0,
        ge=0,
        lt=MAX_WORLD_SIZE,
        description=f"The affected rank, 0 to world size - 1, at most {MAX_WORLD_SIZE - 1}.",
    )


SubmissionBody = Annotated[JobSubmission, Depends(read_submission, scope="function")]


async def _store_submitted_code(
    use_cases: InjectedUseCases, submitted: SubmissionBody, key: IdempotencyKeyHeader = None
) -> tuple[JobSpec, str | None]:
    """Store the code that came with a submission, and return its spec and its idempotency key.

    Stored code is called a bundle, and unused bundles are removed after a while. So this also
    renews the bundle that the spec names.
    """
    spec = submitted.spec
    if submitted.code is not None:
        earlier = await ADMISSION.run(
            lambda: use_cases.submission.find_submitted(spec, key, fingerprint_spec(spec))
        )
        if earlier is not None:
            return spec, key
        # Check the job first, so that a refused one stores no code.
        await ADMISSION.run(use_cases.validator.check_before_storing, spec, submitted.code.files)
        await store_code(use_cases, submitted.code)
    await _keep_bundle(use_cases, spec.bundle)
    return spec, key


async def _keep_bundle(use_cases: UseCases, sha256: object) -> None:
    """Renew a bundle if it exists, so that retention keeps it until the job is saved.

    Uses separate threads, because storage may hang.
    """
    if isinstance(sha256, str):
        await threads.BUNDLES.run_with_timeout(use_cases.bundles.renew, sha256)


async def _keep_retry_bundle(
    use_cases: InjectedUseCases,
    asked: Annotated[RetryRequest, Body(default_factory=RetryRequest)],
) -> RetryRequest:
    """Read the body of a retry, and keep the new bundle that it may name."""
    await _keep_bundle(use_cases, asked.set.get("bundle"))
    return asked


IdempotencyKeyHeader = Annotated[
    str | None,
    Header(
        alias="Idempotency-Key",
        min_length=1,
        max_length=200,
        pattern=r"^[\x21-\x7e]+$",
        description=(
            "If you repeat a request with the same key, you get the same job instead of a second "
            "one. 1 to 200 printable ASCII characters without spaces. "
            "Valid until the job is deleted."
        ),
    ),
]


@router.post(
    "",
    status_code=201,
    summary="Submit a job",
    response_model=schemas.Job,
    responses={
        200: {"model": schemas.Job, "description": "The existing job with this Idempotency-Key"},
        **error_responses(409, 413, 422),
    },
    openapi_extra=describe_body(),
)
@threads.in_own_lane
def submit_job(
    use_cases: InjectedUseCases,
    request: Request,
    response: Response,
    submitted: Annotated[tuple[JobSpec, str | None], Depends(_store_submitted_code)],
) -> schemas.Job:
    """Send a form with the job file as `spec`, and a zip or tar.gz of your folder's content as
    `code`: `curl -F spec=@job.yaml -F code=@code.zip`. If the job needs no code or names a
    `bundle`, the body can be just the spec, in JSON or YAML. Code that lacks the command's script
    is refused. A script without any code gets an entry in `warnings`.

    Returns 201 with the new job. If you repeat a request with the same `Idempotency-Key`, returns
    200 with the existing job, or 409 if the body is different. A job that no node can run is
    accepted with the reason `WaitingForNodes`.
    """
    spec, key = submitted
    job, created = use_cases.submission.submit(
        spec, idempotency_key=key, body_hash=fingerprint_spec(spec)
    )
    return _submission_response(use_cases, request, response, job, created)


def _job_response(use_cases: UseCases, job: Job) -> schemas.Job:
    return serialize_jobs(use_cases, [job])[0]


def _submission_response(
    use_cases: UseCases, request: Request, response: Response, job: Job, created: bool
) -> schemas.Job:
    response.status_code = 201 if created else 200
    response.headers["Location"] = str(request.app.url_path_for("get_job", ref=job.id))
    return _job_response(use_cases, job)


def fingerprint_spec(spec: JobSpec) -> str:
    """Return a hash that is the same for equivalent specs, even if a later version adds fields.

    The hash shows whether a repeated Idempotency-Key comes with the same spec. It covers only the
    names of secrets, because a short value could be guessed from its hash.
    """
    public_spec, _ = split_secret_values(spec)
    fields = public_spec.model_dump(mode="json", exclude_defaults=True)
    # The stored hashes include this field even if it has its default.
    fields["framework"] = spec.framework
    # With GPUs, KeepStep chooses the resources in ``FOLLOW_GPUS`` that a spec leaves out. So
    # setting one to its default value makes another job than leaving it out.
    if spec.resources.gpus_per_node:
        fields["resources"] |= spec.resources.model_dump(
            include=set(FOLLOW_GPUS), exclude_unset=True
        )
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


@router.post(
    "/plan",
    summary="Plan a job",
    responses=error_responses(409, 413, 422),
    openapi_extra=describe_body(),
)
@threads.in_own_lane
def plan_job(use_cases: InjectedUseCases, submitted: SubmissionBody) -> schemas.Plan:
    """Takes the same body as a submit, and checks it.

    Returns where the job would run now, or why it would wait. Stores nothing.
    """
    spec = use_cases.validator.with_defaults(submitted.spec)
    # The values that KeepStep has just filled in for fields that the spec leaves out.
    chosen = chosen_values(spec, list_unset_fields(submitted.spec))
    warnings = use_cases.validator.check_script(
        spec, submitted.code.files if submitted.code else None
    )
    _, secret_values = split_secret_values(spec)
    warnings += masking_warnings(secret_values)
    return serialize_plan(
        use_cases.planner.plan(spec),
        use_cases.validator.starts_from(spec),
        spec,
        chosen,
        warnings,
    )


@router.get("", summary="List jobs", responses=error_responses(404, 409, 422))
def list_jobs(
    use_cases: InjectedUseCases,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
    state: Annotated[
        JobState | None, Query(description=f"Only jobs in this state: {', '.join(JobState)}.")
    ] = None,
    label: Annotated[list[LabelFilter] | None, LABEL_QUERY] = None,
    q: Annotated[
        str,
        Query(
            max_length=200,
            description="Only jobs with this text in their name or id, up to 200 characters.",
        ),
    ] = "",
    project: ProjectParam = "",
    active_first: Annotated[
        bool,
        Query(
            description=(
                "true or false. true lists active jobs by state, then those that ended last."
            )
        ),
    ] = False,
    user: Annotated[
        str,
        Query(
            max_length=200, description="Only jobs that this user submitted, up to 200 characters."
        ),
    ] = "",
) -> Page[schemas.Job]:
    """Newest first, unless you set `active_first`."""
    page, next_cursor = use_cases.queries.jobs(
        state,
        parse_labels(label or []),
        limit,
        cursor,
        q,
        active_first,
        project,
        user,
    )
    return Page[schemas.Job](items=serialize_jobs(use_cases, page), next_cursor=next_cursor)


@router.post(
    "/cancel",
    summary="Cancel all jobs with a label",
    responses=error_responses(404, 409, 413, 422),
)
def cancel_jobs(
    use_cases: InjectedUseCases,
    label: Annotated[list[LabelFilter], LABEL_QUERY],
    asked: Annotated[CancelRequest, Body(default_factory=CancelRequest)],
    project: ProjectParam = "",
) -> schemas.AffectedJobs:
    """Cancels the active ones at the same moment, so that no waiting one starts.

    Returns 404 if no job matches, and 409 if jobs of several projects do.
    """
    job_ids = use_cases.jobs.cancel_labeled(
        parse_labels(label), project, asked.grace_s, asked.force
    )
    return schemas.AffectedJobs(job_ids=job_ids)


@router.delete("", summary="Delete all jobs with a label", responses=error_responses(404, 409, 422))
@threads.in_own_lane
def delete_jobs(
    use_cases: InjectedUseCases,
    label: Annotated[list[LabelFilter], LABEL_QUERY],
    project: ProjectParam = "",
) -> schemas.AffectedJobs:
    """Deletes them with their checkpoints, logs and history, newest first. You cannot undo this.

    Returns 404 if no job matches. Returns 409, and deletes none, if one is active or jobs of
    several projects match. It also stops with 409 at the first job that cannot be deleted.
    """
    job_ids = use_cases.deletion.delete_labeled(parse_labels(label), project)
    return schemas.AffectedJobs(job_ids=job_ids)


def parse_labels(texts: list[str]) -> dict[str, str]:
    """Parse label filters of the form name=value. Raises HttpError 422."""
    labels = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator or not _is_valid_label(name, value):
            message = f"{text[:100]!r} must be name=value, with a valid label name and value"
            raise validation_error([schemas.FieldProblem(field="label", message=message)])
        labels[name] = value
    if len(labels) < len(texts):
        message = "use each label name only once; a job has one value per name"
        raise validation_error([schemas.FieldProblem(field="label", message=message)])
    return labels


def _is_valid_label(name: str, value: str) -> bool:
    try:
        LABELS.validate_python({name: value})
    except ValidationError:
        return False
    return True


@router.get("/{ref}", summary="Get a job", responses=error_responses(404, 409, 422))
def get_job(use_cases: InjectedUseCases, ref: JobRefParam) -> schemas.Job:
    """Returns the job with this id or name."""
    return _job_response(use_cases, use_cases.jobs.job(ref))


@router.post(
    "/{ref}",
    summary="Change an active job",
    responses=error_responses(404, 409, 413, 422),
)
def change_job(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    asked: ChangeRequest,
) -> schemas.Job:
    """Changes the budgets, priority, secrets or limits of a job, or lets it borrow GPUs.

    A refused request changes nothing. If its old cost limit has suspended the job, it resumes by
    itself. Returns 409 if it has ended or its time is over, and 422 if it has spent the new limit.
    """
    return _job_response(use_cases, use_cases.jobs.change(ref, asked.set))


@router.post(
    "/{ref}/cancel",
    summary="Cancel a job",
    responses=error_responses(404, 409, 413, 422),
)
def cancel_job(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    asked: Annotated[CancelRequest, Body(default_factory=CancelRequest)],
) -> schemas.Job:
    """Sends SIGTERM to all ranks, and SIGKILL after the grace period.

    Then saves the newest snapshot as a checkpoint. If the job is already being cancelled, you can
    only shorten the grace period or add `force`. Returns 409 if the job has already succeeded or
    failed.
    """
    return _job_response(use_cases, use_cases.jobs.cancel(ref, asked.grace_s, asked.force))


@router.post(
    "/{ref}/suspend",
    summary="Suspend a job",
    responses=error_responses(404, 409, 413, 422),
)
def suspend_job(use_cases: InjectedUseCases, ref: JobRefParam) -> schemas.Job:
    """Ends the job's ranks, saves their newest state to storage and frees the nodes until you
    resume the job.

    Until that is done, the job
    keeps its state, with the reason `Stopping`. Then it is SUSPENDED, and `message` says
    from which step it will continue. Idempotent. Returns 409 if the job has ended or is being
    cancelled.
    """
    return _job_response(use_cases, use_cases.jobs.suspend(ref))


@router.post(
    "/{ref}/resume",
    summary="Resume a suspended job",
    responses=error_responses(404, 409, 413, 422),
)
def resume_job(use_cases: InjectedUseCases, ref: JobRefParam) -> schemas.Job:
    """Puts a suspended job back into the queue.

    It continues from its newest checkpoint. Does nothing if the job is not suspended. Returns 409
    if the job has ended or is being cancelled, or if a cost limit holds it. Returns
    403 to a submitter if an operator has suspended it.
    """
    return _job_response(use_cases, use_cases.jobs.resume(ref))


@router.post(
    "/{ref}/retry",
    status_code=201,
    summary="Run an ended job again",
    response_model=schemas.Job,
    responses={
        200: {"model": schemas.Job, "description": "The existing retry"},
        **error_responses(404, 409, 413, 422),
    },
)
@threads.in_own_lane
def retry_job(
    use_cases: InjectedUseCases,
    request: Request,
    response: Response,
    ref: JobRefParam,
    asked: Annotated[RetryRequest, Depends(_keep_retry_bundle)],
    key: IdempotencyKeyHeader = None,
) -> schemas.Job:
    """Creates a new job with the spec and secrets of an ended one, and your changes in `set` and
    `command`.

    It starts from the newest
    intact checkpoint, or from the one of `step`, and has its own folder in storage. Returns 201
    with the new job. Returns 200 with the existing retry if you repeat the request with the same
    `Idempotency-Key`, or while that retry is still active.
    """
    job, created = use_cases.submission.retry(ref, asked.step, key, asked.changes)
    return _submission_response(use_cases, request, response, job, created)


@router.delete(
    "/{ref}", status_code=204, summary="Delete a job", responses=error_responses(404, 409, 422)
)
@threads.in_own_lane
def delete_job(use_cases: InjectedUseCases, ref: JobRefParam) -> None:
    """Deletes an ended job with its checkpoints, logs and history.

    You cannot undo this, so it needs the job's id, not its name. Returns 409 if the job is still
    active, has a pinned checkpoint, or another job still needs one of its checkpoints.
    """
    use_cases.deletion.delete(ref)


@router.post(
    "/{ref}/drills",
    summary="Run a drill",
    responses=error_responses(404, 409, 413, 422),
)
@threads.in_own_lane
def start_drill(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    asked: DrillRequest,
) -> schemas.Drill:
    """Injects a real fault into a running job, so that you can watch it recover.

    The incident is marked as a drill.
    """
    return schemas.Drill(message=use_cases.drills.drill(ref, asked.fault, asked.rank))
