"""The sections of the job spec that say what its ranks find on a node. PURE.

``inputs`` is data that appears under inputs/NAME. ``runtime`` is their Python and their packages.
"""

import posixpath
import re
from typing import Annotated

from packaging.requirements import InvalidRequirement, Requirement
from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    StringConstraints,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from keepstep.common.secrets import has_url_secret
from keepstep.launcher.command.command_line import join_lines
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


SingleLine = Annotated[str, StringConstraints(pattern=r"^[^\x00-\x1f]+$", max_length=1000)]
_PACKAGE_PATH_OR_URL = re.compile(r"(-e +)?\.(/|\[|$)|(git\+)?[a-z]+://")
_IMAGE = re.compile(
    r"/.*\.sif|([a-z0-9][a-z0-9.-]*(:[0-9]+)?/)?[a-z0-9][a-z0-9._/-]*(:\w[\w.-]{0,127})?(@sha256:[0-9a-f]{64})?",
    re.ASCII,
)


def _check_requirement(text: str) -> str:
    """Refuse a package that pip would not understand, or whose URL has a literal password."""
    if any(has_url_secret(url) and "${" not in url for url in text.split() if "://" in url):
        raise make_spec_error(
            "must not contain a password or token; "
            "put it into `secrets`, as UV_INDEX or in a variable such as ${TOKEN}"
        )
    try:
        if not _PACKAGE_PATH_OR_URL.match(text):
            Requirement(text)
    except InvalidRequirement as error:
        why = str(error).splitlines()[0]
        raise make_spec_error(
            f"is not a requirement ({why}); "
            "write it as for pip, such as datasets, 'peft>=0.15' or ./my_package"
        ) from None
    return text


def _below_working_dir(path: str) -> str:
    """Return the normalized path. Refuse one that is absolute, or leaves the working directory."""
    if posixpath.normpath(path).partition("/")[0] in ("", ".."):
        raise make_spec_error(
            "must be a relative path inside working_dir, because the nodes get only that folder"
        )
    return posixpath.normpath(path)


def _check_image_name(name: str) -> str:
    if not _IMAGE.fullmatch(name):
        raise make_spec_error(
            "must be an image such as pytorch/pytorch:2.6.0 or NAME@sha256:DIGEST, "
            "without docker://, or a path such as /images/a.sif"
        )
    return name


CodePath = Annotated[SingleLine, AfterValidator(_below_working_dir)]


class Runtime(SpecSection):
    """The environment of the ranks. Each node builds it once with uv. The job keeps the versions of
    its first start.
    """

    python: str | None = Field(
        default=None,
        pattern=r"^3\.[1-9][0-9](\.[0-9]{1,3})?$",
        description=(
            "Version of Python, 3.10 or newer; null: the node's. "
            "uv finds it on the node's PATH, or downloads it."
        ),
    )
    packages: tuple[Annotated[SingleLine, AfterValidator(_check_requirement)], ...] = Field(
        default=(),
        strict=False,
        max_length=1000,
        description=(
            "At most 1000 requirements, as for pip. Paths begin with `./`. "
            "KeepStep adds itself and the job's framework."
        ),
    )
    requirements: CodePath | None = Field(
        default=None, description="Path of a requirements file in `working_dir`."
    )
    project: CodePath | None = Field(
        default=None,
        description="Folder in `working_dir` with pyproject.toml and uv.lock, such as `.`.",
    )
    inherit: bool = Field(
        default=False,
        description=(
            "True: build on the node's own packages, and install only what is missing or differs."
        ),
    )
    venv: Annotated[SingleLine, StringConstraints(pattern=r"^/[^\x00-\x1f]*$")] | None = Field(
        default=None,
        description=(
            "Absolute path of a virtual or conda environment on all nodes to build on. "
            "KeepStep does not change it."
        ),
    )
    image: Annotated[SingleLine, AfterValidator(_check_image_name)] | None = Field(
        default=None,
        description=(
            "Container image with Python 3.10 or newer to build on, "
            "or the absolute path of a .sif file. With it, `venv` is a path in the image."
        ),
    )
    setup: tuple[
        Annotated[str, StringConstraints(pattern=r"^[^\x00]*$", max_length=10_000)], ...
    ] = Field(
        default=(),
        strict=False,
        max_length=100,
        description=(
            "Command that finishes the environment, once on each node: at most 100 strings, "
            "or one for bash. It sees the job's secrets, but of `working_dir` only the files and "
            "folders that it names."
        ),
    )

    @field_validator("python", mode="before")
    @classmethod
    def _version_has_its_zero(cls, value: object) -> object:
        if value in (3.1, 3.2):
            raise make_spec_error(
                f"got the number {value}, which may have lost a 0; "
                f'write it in quotes, as "{value}0"'
            )
        return value

    @field_validator("setup", mode="before")
    @classmethod
    def _a_string_is_for_bash(cls, value: object) -> object:
        if isinstance(value, str):
            return ("bash", "-eo", "pipefail", "-c", join_lines(value))
        return tuple(value) if isinstance(value, list) else value

    @field_validator("requirements")
    @classmethod
    def _is_for_pip(cls, value: str | None) -> str | None:
        if value is not None and (
            value.endswith((".toml", ".yml", ".yaml", ".lock")) or " " in value
        ):
            raise make_spec_error(
                "must be a requirements file for pip, with no space in its path; "
                "for a uv project, use runtime.project"
            )
        return value

    @model_validator(mode="after")
    def _one_base(self) -> Runtime:
        """Refuse ``inherit`` together with another environment to build on."""
        if not self.inherit:
            return self
        for name in ("venv", "image"):
            if getattr(self, name) is not None:
                raise make_spec_error(
                    f"cannot build on both the node's packages and runtime.{name}; remove one",
                    "runtime.inherit",
                )
        return self
