"""Reads what a user submits: a job spec in JSON or YAML, or a form with the spec and the code.

Invariants: a spec never makes the server read its own files or environment; the code's temporary
files end with the request.
"""

import json
import shlex
import tempfile
import zipfile
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import IO, Any

from fastapi import Request
from fastapi.concurrency import run_in_threadpool
from pydantic import ValidationError
from starlette.datastructures import FormData, UploadFile

from api.http import body, threads
from api.http.errors import HttpError, validation_error
from api.rest.dependencies import InjectedUseCases
from api.rest.openapi import BODIES
from keepstep.client.errors import BadInput
from keepstep.client.submission import job_file
from keepstep.client.submission.yaml_text import format_yaml
from keepstep.common.secrets import find_written_secret
from keepstep.common.validation import MAX_ENTRIES, MAX_PACKED, MAX_UNPACKED
from keepstep.schemas import FieldProblem
from orchestrator.jobs.rules.submission import add_project_defaults, choose_framework_fields
from orchestrator.jobs.spec.errors import InvalidSpecError, list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.value_types import SUBMITTED
from orchestrator.storage.bundles import StagedBundle, stage_bundle
from orchestrator.use_cases import UseCases
from workers.preparation.working_dir import open_bundle

LIMITS = (
    f"{MAX_PACKED // 1024**2} MiB packed, {MAX_UNPACKED // 1024**2} MiB unpacked, "
    f"{MAX_ENTRIES} entries"
)
ADMISSION = threads.Lane("admission")
STORE_S = 240.0  # to check or store a bundle; the client gives up after 300 s
USAGE = "send `-F spec=@job.yaml -F code=@code.zip`"
TOO_LARGE = f"has more than {body.MAX_JSON_BYTES} bytes; put long text into a file of the code"
PARTS = {
    "spec": "The job file, in YAML or JSON.",
    "code": (
        "A zip or tar.gz. It becomes the working directory, in place of `working_dir`. "
        "So does its only top folder, if the command names a file inside. "
        f"At most {LIMITS}."
    ),
}


@dataclass(frozen=True)
class JobSubmission:
    """A submitted job spec and its code.

    ``code``: what came with the request. ``spec.bundle`` names it.
    """

    spec: JobSpec
    code: StagedBundle | None = None


def describe_body() -> dict[str, Any]:
    """Return the three kinds of request body for ``openapi_extra``."""
    example = format_yaml(BODIES["JobSpec"])
    parts = {
        name: {"type": "string", "format": "binary", "description": text}
        for name, text in PARTS.items()
    }
    content = {
        "application/json": {"schema": {"$ref": "#/components/schemas/JobSpec"}},
        "application/yaml": {"schema": {"type": "string"}, "example": example},
        body.MULTIPART: {"schema": {"type": "object", "required": ["spec"], "properties": parts}},
    }
    return {"requestBody": {"required": True, "content": content}}


async def read_submission(
    request: Request, use_cases: InjectedUseCases
) -> AsyncIterator[JobSubmission]:
    """Yield the validated submission, as a dependency.

    The body is a spec alone, a form with a spec, or a form with a spec and code. Code is kept as a
    bundle, a zip named by its SHA-256, in a temporary file that lasts until the route has finished.
    Raises HttpError, BadBundleError, Unavailable.
    """
    if body.media_type(request) != body.MULTIPART:
        fields = await run_in_threadpool(_parse_job_file, await request.body())
        yield JobSubmission(await ADMISSION.run(validate_spec, use_cases, fields))
        return
    form = await body.read_form(request, max_files=len(PARTS))
    try:
        _check_parts(form)
        job_file_bytes = await _read_part(form["spec"])
        fields = await run_in_threadpool(_parse_job_file, job_file_bytes)
        upload = form.get("code")
        if not isinstance(upload, UploadFile):
            yield JobSubmission(await ADMISSION.run(validate_spec, use_cases, fields))
            return
        if fields.get("bundle") is not None:
            raise _field_error("bundle", "give either bundle or the form's `code`, not both")
        fields.pop("working_dir", None)  # the uploaded code takes its place
        async with stage_code(upload.file, fields.get("command")) as code:
            fields["bundle"] = code.sha256
            spec = await ADMISSION.run(validate_spec, use_cases, fields, code)
            # All viewers of a job can download its code. So if the job file has a secret value, the
            # code must not contain that file.
            secret_field = find_written_secret(fields)
            if secret_field:
                await run_in_threadpool(_refuse_packed_job_file, job_file_bytes, secret_field, code)
            yield JobSubmission(spec, code)
    finally:
        await form.close()


@asynccontextmanager
async def stage_code(upload: IO[bytes], command: object) -> AsyncIterator[StagedBundle]:
    """Check a zip or tar.gz, and keep it as a bundle until the block ends.

    ``command``: of the job, not yet validated. Raises BadBundleError, Unavailable.
    """
    with tempfile.NamedTemporaryFile(prefix="keepstep-bundle-") as file:
        stage = partial(stage_bundle, upload, file, command)
        yield await threads.BUNDLES.run_within(STORE_S, stage)


async def store_code(use_cases: UseCases, code: StagedBundle) -> None:
    """Store the bundle, and let its sender use it. Raises Unavailable."""
    store = partial(use_cases.bundles.store, code.sha256, code.path)
    await threads.BUNDLES.run_within(STORE_S, store)
    await run_in_threadpool(use_cases.ownership.add_sender_as_owner, code.sha256)


def validate_spec(
    use_cases: UseCases, fields: dict[str, Any], code: StagedBundle | None = None
) -> JobSpec:
    """Validate the parsed file of a new job, with the defaults of its project.

    The arguments and errors are those of ``validate_own_fields``.
    """
    project = use_cases.validator.find_project(fields.get("project"))
    merged = add_project_defaults(fields, project)
    try:
        return validate_own_fields(use_cases, merged, code)
    except InvalidSpecError as error:
        # The user would look in vain for a field that the project has added.
        added = {name for name in merged if merged[name] is not fields.get(name)}
        hint = f" (project {project.name} has defaults here; `keepstep project list` shows them)"
        problems = [
            replace(one, message=one.message + hint) if one.field.split(".")[0] in added else one
            for one in error.problems
        ]
        raise InvalidSpecError(*problems) from error


def validate_own_fields(
    use_cases: UseCases, fields: dict[str, Any], code: StagedBundle | None = None
) -> JobSpec:
    """Validate a parsed job file, after choosing its framework if it names none.

    ``code``: the job's bundle, if that is not stored yet. Raises HttpError, InvalidSpecError,
    OSError.
    """
    if fields.get("framework") is not None:
        return _validate_fields(fields)
    with _open_code(use_cases, fields.get("bundle"), code) as archive:
        chosen = choose_framework_fields(fields, archive)
    spec = _validate_fields(fields | chosen)
    spec.model_fields_set.difference_update(chosen)  # the job shows them as the server's choice
    return spec


def _open_code(
    use_cases: UseCases, sha256: object, staged: StagedBundle | None
) -> AbstractContextManager[zipfile.ZipFile | None]:
    if staged is not None:
        return open_bundle(staged.path)
    if isinstance(sha256, str) and use_cases.validator.has_bundle(sha256):
        return use_cases.bundles.open(sha256)
    return nullcontext()


def _validate_fields(fields: dict[str, Any]) -> JobSpec:
    data = bytearray()
    # Encode the fields as JSON piece by piece, and stop at the size limit. YAML aliases can repeat
    # a long text so often that the whole JSON would fill the memory.
    try:
        for piece in json.JSONEncoder().iterencode(fields):
            data += piece.encode()
            if len(data) > body.MAX_JSON_BYTES:
                raise _field_error("", TOO_LARGE)
    except RecursionError, ValueError:
        raise _field_error("", "is nested too deeply, or has a number that is too long") from None
    try:
        # ``SUBMITTED`` makes a job spec require the values of its secrets.
        return JobSpec.model_validate_json(data, context=SUBMITTED)
    except ValidationError as error:
        raise InvalidSpecError(*list_field_errors(error)) from error


def _check_parts(form: FormData) -> None:
    for name in form:
        if name not in PARTS:
            raise _field_error(name[:100], f"is not a part of this form; {USAGE}")
        if len(form.getlist(name)) > 1:
            raise _field_error(name, f"is given twice; {USAGE}")
    if "spec" not in form:
        raise _field_error("spec", f"is required; {USAGE}")
    code = form.get("code")
    if isinstance(code, str) and code:  # /docs sends empty text if no file was chosen
        raise _field_error("code", f"must be a file, so it needs the @; {USAGE}")


def _refuse_packed_job_file(job_file_bytes: bytes, secret_field: str, code: StagedBundle) -> None:
    """Raise HttpError if the code contains a copy of the job file, which has a secret value."""
    name = code.find_copy(job_file_bytes)
    if name is not None:
        problem = (
            f"contains the job file {name} with a secret value in `{secret_field}`, "
            "and all viewers of the job can download its code"
        )
        raise _field_error(
            "code",
            f"{problem}; remove that file with `zip -d code.zip {shlex.quote(name)}`, "
            "or pack the code without it",
        )


async def _read_part(part: UploadFile | str) -> bytes:
    if isinstance(part, str):
        return part.encode(errors="surrogatepass")
    await part.seek(0)
    return await part.read(body.MAX_JSON_BYTES + 1)  # one byte more shows that it is too large


def _parse_job_file(data: bytes | bytearray) -> dict[str, Any]:
    """Return the fields of a job file in YAML or JSON, not yet validated. Raises HttpError."""
    if len(data) > body.MAX_JSON_BYTES:
        raise HttpError(413, "body_too_large", f"spec: {TOO_LARGE}")
    try:
        return job_file.parse_job_file(data.decode("utf-8-sig"), "spec")
    except UnicodeDecodeError:
        raise _field_error("spec", f"must be YAML or JSON in UTF-8; {USAGE}") from None
    except BadInput as error:
        raise _build_error(*error.problems) from None


def _field_error(field: str, message: str) -> HttpError:
    return _build_error(FieldProblem(field=field, message=message))


def _build_error(*problems: FieldProblem) -> HttpError:
    """Return a validation error.

    Problems may quote the user's input. Its lone surrogates are escaped, as UTF-8 has none.
    """
    return validation_error(
        [
            FieldProblem(
                field=_escape_surrogates(one["field"]), message=_escape_surrogates(one["message"])
            )
            for one in problems
        ]
    )


def _escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
