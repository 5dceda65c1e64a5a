"""The section ``inputs`` of the job spec: data that appears under inputs/NAME. PURE."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import BeforeValidator, Field, StringConstraints, ValidationError, ValidationInfo

from keepstep.common.validation.secret_detection import has_url_secret
from orchestrator.jobs.spec.sections import SpecSection
from orchestrator.jobs.spec.value_types import STORED, make_spec_error

InputName = Annotated[
    str, StringConstraints(pattern=r"^[A-Za-z0-9_][A-Za-z0-9._-]*$", max_length=100)
]
_PATH_OR_URL = re.compile(
    r"(/|file:///|(?!file:|local:)[a-z][a-z0-9+.-]*://[^/])[^\x00-\x1f]{0,2000}"
)
_FORMS = "must be an absolute path, a URL such as s3://bucket/folder, or {job: NAME, output: NAME}"


class JobOutput(SpecSection):
    """An output of another job."""

    job: str = Field(
        min_length=1,
        max_length=200,
        description="Id or name of the job. KeepStep replaces a name by the id at submit.",
    )
    output: InputName = Field(description="Name of the output.")
    storage: str | None = Field(
        default=None,
        max_length=4096,
        description="That job's `checkpoint.storage`. KeepStep fills it in.",
    )


def _parse_source(value: object, info: ValidationInfo) -> object:
    """Validate where an input comes from: a path, a URL, or another job's output.

    This reports one error, where pydantic would report one for each form that it might have.
    """
    # Only another job's output is a mapping. All other forms are strings.
    if not isinstance(value, str):
        try:
            return JobOutput.model_validate(value)
        except ValidationError:
            raise make_spec_error(_FORMS) from None
    # fsspec would take "::" for a chain of URLs.
    if not _PATH_OR_URL.fullmatch(value) or "::" in value:
        raise make_spec_error(
            f"{_FORMS}; to use a folder of your own machine, copy it to a shared disk or a bucket"
        )
    if value.startswith("upload://") and info.context != STORED:
        raise make_spec_error(
            "cannot start with upload:// any more; name an existing upload by its path, "
            "STORAGE/uploads/ID, and put new data on a shared disk or into a bucket"
        )
    if value.startswith(("http://", "https://")):
        raise make_spec_error(
            "must not be a web address, because KeepStep cannot list it or notice changes; "
            "download it to a shared disk or a bucket"
        )
    # A spec from the database may be older than this rule, and must still load.
    if has_url_secret(value) and info.context != STORED:
        raise make_spec_error(
            "must not contain a password, key or signature; "
            "put credentials on the nodes, or for S3 into `secrets`"
        )
    return value


InputLocation = Annotated[str | JobOutput, BeforeValidator(_parse_source)]
