"""Projects, their quotas, and who preempted whom."""

import re
from typing import Annotated, Any

from fastapi import APIRouter, Body, Path
from pydantic import Field, JsonValue, StringConstraints, field_validator

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import error_responses
from api.http.formats import Page, paginate
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from api.rest.serializers import serialize_project
from keepstep import schemas
from keepstep.common.secrets import has_url_secret
from orchestrator.accounts.model import ANY_TYPE
from orchestrator.jobs.rules.submission import DEFAULTABLE
from orchestrator.jobs.service.secrets import masking_warnings
from orchestrator.jobs.spec.sections import NO_PASSWORD, GpuName
from orchestrator.jobs.spec.value_types import NAME_RULE, EnvName, Secret, Visible, make_spec_error

router = APIRouter(tags=["projects"])
ProjectNameParam = Annotated[
    str,
    Path(
        pattern=r"^[a-z0-9][a-z0-9._-]*$",
        max_length=63,
        description=f"The project's name: {NAME_RULE}.",
    ),
]
GpuCount = Annotated[int, Field(ge=0, le=10**6)]


class ProjectRequest(RequestBody):
    """The fields to change. Those that you leave out stay as they are."""

    quota: dict[GpuName, GpuCount] = Field(
        default_factory=dict,
        max_length=32,
        description=(
            "Guaranteed GPUs, 0 to 1000000: a number, or up to 32 numbers by type, such as "
            '{"H100": 16, "any": 4}; null: no quota.'
        ),
    )
    limit: GpuCount | None = Field(
        None,
        description=(
            "The most GPUs at a time, including borrowed ones, 0 to 1000000; null: no limit."
        ),
    )
    weight: float = Field(
        default_factory=lambda: 1,  # so that OpenAPI names no default
        ge=0.001,
        le=1000,
        description="Its share of idle GPUs, relative to other projects, 0.001 to 1000.",
    )
    paths: list[Annotated[str, StringConstraints(min_length=1, max_length=1000), Visible]] = Field(
        [],
        max_length=100,
        description=(
            "Up to 100 absolute paths or URLs. "
            "Only its jobs may name them, and they may name no others."
        ),
    )
    unix_user: (
        Annotated[str, StringConstraints(pattern=r"^[a-z_][a-z0-9_.-]*$", max_length=32)] | None
    ) = Field(
        None,
        description=(
            "The Unix user that its jobs run as: up to 32 lowercase letters, digits and . _ -; "
            "null: automatic."
        ),
    )
    max_cost: float | None = Field(
        None,
        gt=0,
        le=1e12,
        description=(
            "The most that its jobs may cost in a calendar month (UTC), above 0, up to 10^12; "
            "null: no limit."
        ),
    )

    defaults: dict[str, JsonValue] = Field(
        default_factory=dict,
        max_length=1000,
        description=(
            "Fields for its new jobs, as up to 1000 dotted names or as part of a job spec: "
            f"{', '.join(DEFAULTABLE)}. A job's own fields win. Defaults that you leave out stay, "
            "and null removes one."
        ),
        examples=[{"resources.gpu_type": "H100", "env": {"WANDB_PROJECT": "vision"}}],
    )
    secrets: dict[EnvName, Secret] = Field(
        default_factory=dict,
        max_length=64,
        description=(
            "Secrets for its new jobs: at most 64 names, as in a job spec. A job's own `secrets` "
            "and `env` win. Secrets that you leave out stay, and null removes one."
        ),
    )

    @field_validator(
        "quota",
        mode="before",
        json_schema_input_type=GpuCount
        | Annotated[dict[GpuName, GpuCount], Field(max_length=32)]
        | None,
    )
    @classmethod
    def _quota_by_gpu_type(cls, value: object) -> object:
        """Turn null or a single number into a mapping by GPU type."""
        if value is None:
            return {}
        return value if isinstance(value, dict) else {ANY_TYPE: value}

    @field_validator("paths")
    @classmethod
    def _require_absolute_paths(cls, paths: list[str]) -> list[str]:
        if not all(re.match(r"/|[a-z][a-z0-9]*://.", path) for path in paths):
            raise make_spec_error(
                "each must be an absolute path or a URL such as s3://bucket/folder"
            )
        if any(map(has_url_secret, paths)):
            raise make_spec_error(NO_PASSWORD)
        return paths

    @property
    def changes(self) -> dict[str, Any]:
        """The fields that the request has set, by name."""
        secrets = {name: value and value.get_secret_value() for name, value in self.secrets.items()}
        values = dict(self) | {"paths": tuple(self.paths), "secrets": secrets}
        return {name: value for name, value in values.items() if name in self.model_fields_set}


@router.get("/projects", summary="List projects")
def list_projects(
    use_cases: InjectedUseCases, limit: LimitParam = 50, cursor: CursorParam = None
) -> Page[schemas.Project]:
    """By name. Every user sees all projects, because their quotas explain why jobs wait."""
    views, next_cursor = paginate(use_cases.projects.all(), limit, cursor)
    warning = use_cases.projects.describe_overbooking()
    return Page[schemas.Project](
        items=[serialize_project(view, use_cases.principal, warning) for view in views],
        next_cursor=next_cursor,
    )


@router.post(
    "/projects/{name}",
    summary="Create or change a project",
    responses=error_responses(413),
)
@threads.in_own_lane
def set_project(
    use_cases: InjectedUseCases,
    name: ProjectNameParam,
    asked: Annotated[ProjectRequest, Body(default_factory=ProjectRequest)],
) -> schemas.Project:
    """A lower quota or limit stops no job by itself.

    GPUs beyond the quota count as borrowed from then on. New defaults reach only new jobs. A
    new value of a secret also reaches retries, and jobs when they next get nodes.
    """
    if asked.max_cost is not None or asked.defaults.get("max_cost") is not None:
        use_cases.costs.require_prices()
    view = use_cases.projects.set(name, asked.changes)
    secrets = {key: value for key, value in asked.changes.get("secrets", {}).items() if value}
    warnings = (use_cases.projects.describe_overbooking(), *masking_warnings(secrets))
    return serialize_project(view, use_cases.principal, ". ".join(filter(None, warnings)))


@router.delete(
    "/projects/{name}",
    summary="Remove a project",
    status_code=204,
    responses=error_responses(404, 409),
)
def remove_project(use_cases: InjectedUseCases, name: ProjectNameParam) -> None:
    """Returns 409 while it has jobs or members. Its targets are removed with it."""
    use_cases.projects.remove(name)
