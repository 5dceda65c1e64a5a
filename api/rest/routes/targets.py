"""The targets of notifications: webhooks, mail and chat."""

from typing import Annotated

from fastapi import APIRouter, Path
from pydantic import Field, Strict, StringConstraints, field_validator

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import error_responses
from api.http.formats import Page, format_optional_utc, format_utc, paginate
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from api.rest.routes.users import ProjectOrWildcard
from keepstep import schemas
from orchestrator.jobs.spec.value_types import NAME_RULE, make_spec_error
from orchestrator.notifications.rules import MAX_URL, NoticeEvent, NotificationTarget

router = APIRouter(tags=["notices"])
TargetNameParam = Annotated[
    str, Path(min_length=1, max_length=63, description="The target's name, 1 to 63 characters.")
]
EVENTS = f"The events that it gets, up to 50 of {', '.join(NoticeEvent)}. Empty: all."


class TargetRequest(RequestBody):
    """A new target."""

    name: Annotated[str, StringConstraints(pattern=r"^[a-z0-9][a-z0-9._-]*$", max_length=63)] = (
        Field(description=f"{NAME_RULE}.")
    )
    project: ProjectOrWildcard | None = Field(
        None,
        description=(
            f"For operators: the project whose notifications it gets, `*` for all or {NAME_RULE}. "
            "Without it, the target hears about your own jobs."
        ),
    )
    url: str = Field(
        description=(
            f"A webhook's URL, or Apprise's URL of a mailbox or chat, up to {MAX_URL} characters. "
            "It is a secret."
        )
    )
    events: list[Annotated[NoticeEvent, Strict(False)]] = Field(
        [], max_length=50, description=EVENTS
    )

    @field_validator("url", mode="before")
    @classmethod
    def _require_string(cls, value: object) -> object:
        if not isinstance(value, str):
            # The usual message would quote the value.
            raise make_spec_error("must be one URL, as a string")
        return value


def _serialize_target(target: NotificationTarget, waiting: int) -> schemas.Target:
    health = target.health
    return schemas.Target(
        name=target.name,
        project=target.project,
        user=target.user,
        service=target.service,
        events=list(target.events),
        created_at=format_utc(target.created_at),
        waiting=waiting,
        dropped=health.dropped,
        failing=health.is_failing,
        last_sent_at=format_optional_utc(health.sent_at),
        last_failed_at=format_optional_utc(health.failed_at),
        last_error=health.error,
    )


@router.get("/targets", summary="List the targets of notifications")
def list_targets(
    use_cases: InjectedUseCases, limit: LimitParam = 50, cursor: CursorParam = None
) -> Page[schemas.Target]:
    """By name, with when each last failed and why. Only operators see more than their own.

    The server's setting `webhook_url` appears as a target of that name.
    """
    targets, next_cursor = paginate(use_cases.targets.all(), limit, cursor)
    waiting_counts = use_cases.targets.waiting()
    return Page[schemas.Target](
        items=[_serialize_target(target, waiting_counts.get(target.id, 0)) for target in targets],
        next_cursor=next_cursor,
    )


@router.post(
    "/targets",
    summary="Add a target",
    status_code=201,
    responses=error_responses(409, 413),
)
def add_target(use_cases: InjectedUseCases, asked: TargetRequest) -> schemas.NewTarget:
    """For a webhook, the answer has the signing secret. Returns 409 if the name is taken."""
    target, secret = use_cases.targets.add(asked.name, asked.project, asked.url, asked.events)
    return {**_serialize_target(target, waiting=0), "secret": secret}


@router.post(
    "/targets/{name}/test",
    summary="Send a test notification",
    responses=error_responses(404, 413),
)
@threads.in_own_lane
def test_target(use_cases: InjectedUseCases, name: TargetNameParam) -> schemas.TargetTest:
    """Sends the event `Test` once, and waits up to 25 s for the target.

    Returns 200 even if that fails.
    """
    error = use_cases.targets.test(name)
    return schemas.TargetTest(sent=not error, error=error)


@router.delete(
    "/targets/{name}",
    summary="Remove a target",
    status_code=204,
    responses=error_responses(404, 409),
)
def remove_target(use_cases: InjectedUseCases, name: TargetNameParam) -> None:
    """Also removes the notifications that wait for it."""
    use_cases.targets.remove(name)
