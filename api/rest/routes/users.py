"""Users, their tokens, the audit log, and links that sign a browser in."""

from typing import Annotated

from fastapi import APIRouter, Path, Query, Request
from pydantic import BaseModel, Field, StringConstraints

from api.http.body import RequestBody
from api.http.errors import HttpError, error_responses
from api.http.formats import Page, format_utc, paginate
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from api.rest.routes.costs import HOUR_HELP, parse_time_param
from api.rest.serializers import serialize_audit_entry, serialize_token, serialize_user
from api.security import auth, credentials
from keepstep import schemas
from orchestrator.accounts.model import ALL_PROJECTS, UserRole
from orchestrator.jobs.spec.value_types import NAME_RULE, Visible

router = APIRouter(tags=["users"])

USER_RULE = "1 to 200 lowercase letters, digits and . _ + @ -, with a letter or digit first"
UserName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9][a-z0-9._+@-]*$", max_length=200)]
ProjectOrWildcard = Annotated[
    str, StringConstraints(pattern=r"^([a-z0-9][a-z0-9._-]*|\*)$", max_length=63)
]
UserNameParam = Annotated[
    str, Path(min_length=1, max_length=200, description="The user's name, 1 to 200 characters.")
]
ExpiryDays = Annotated[
    float,
    Field(
        gt=0,
        le=3650,
        allow_inf_nan=False,
        description="Days until the token expires, above 0, up to 3650.",
    ),
]
PROJECTS = (
    f"Up to 100 projects, each `*` for all, or {NAME_RULE}. KeepStep creates those that are new."
)


class UserRequest(RequestBody):
    """A new user."""

    name: UserName = Field(description=f"{USER_RULE}. For single sign-on, use the email address.")
    role: schemas.UserRole = Field(description="viewer, submitter, operator or admin.")
    projects: list[ProjectOrWildcard] = Field(
        [], max_length=100, description=f"{PROJECTS} Default: `default`."
    )
    days: ExpiryDays = 365


class UserChange(RequestBody):
    """What to change about a user."""

    role: schemas.UserRole | None = Field(
        None, description="viewer, submitter, operator or admin. Default: no change."
    )
    projects: list[ProjectOrWildcard] = Field(
        [], max_length=100, description=f"{PROJECTS} They replace the old ones. Default: no change."
    )


class TokenRequest(RequestBody):
    """A new token."""

    name: Annotated[str, Field(min_length=1, max_length=100), Visible] = Field(
        description="What it is for, 1 to 100 characters."
    )
    user: UserName | None = Field(
        None,
        description=f"Its user: {USER_RULE}. Only an admin may name another one. Default: you.",
    )
    days: ExpiryDays = 365


def require_token(request: Request) -> None:
    """Raise HttpError 403 if the request has a session cookie instead of a token.

    A session must not create new credentials, or it could extend itself.
    """
    if credentials.get_csrf_value(request.scope):  # only a session has one
        raise HttpError(
            403,
            "token_required",
            "a session cannot create tokens or login links; send `Authorization: Bearer <token>`",
        )


@router.get("/me", summary="Get the user of this request")
async def get_current_user(use_cases: InjectedUseCases) -> schemas.User:
    """The server's own token belongs to the user `admin`."""
    principal = use_cases.principal
    return schemas.User(
        name=principal.user,
        role=principal.role.value,
        # The server's own token has no list of projects, and may use them all.
        projects=sorted(principal.projects) or [ALL_PROJECTS],
    )


@router.get("/users", summary="List users")
def list_users(
    use_cases: InjectedUseCases, limit: LimitParam = 50, cursor: CursorParam = None
) -> Page[schemas.User]:
    """By name, without the first admin."""
    records, next_cursor = paginate(use_cases.users.all(), limit, cursor)
    return Page[schemas.User](
        items=[serialize_user(user) for user in records], next_cursor=next_cursor
    )


@router.post(
    "/users",
    summary="Add a user",
    status_code=201,
    responses=error_responses(409, 413),
)
def add_user(
    use_cases: InjectedUseCases,
    request: Request,
    asked: UserRequest,
) -> schemas.NewUser:
    """The answer has the user's first token. Returns 409 if the name is taken, or if the user's
    jobs could read the admin's token.
    """
    require_token(request)
    user, token, secret = use_cases.users.add(
        asked.name, UserRole(asked.role), asked.projects, asked.days
    )
    warning = use_cases.projects.isolate_member(user)
    return {
        **serialize_user(user),
        "warning": warning,
        "token": secret,
        "token_id": token.id,
        "expires_at": format_utc(token.expires_at),
    }


@router.post(
    "/users/{name}",
    summary="Change a user",
    responses=error_responses(404, 409, 413),
)
def change_user(
    use_cases: InjectedUseCases,
    name: UserNameParam,
    asked: UserChange,
) -> schemas.ChangedUser:
    """The change applies at once to all their tokens and sessions."""
    role = UserRole(asked.role) if asked.role else None
    user = use_cases.users.change(name, role, asked.projects)
    return {**serialize_user(user), "warning": use_cases.projects.isolate_member(user)}


@router.delete(
    "/users/{name}", summary="Remove a user", status_code=204, responses=error_responses(404)
)
def remove_user(use_cases: InjectedUseCases, name: UserNameParam) -> None:
    """Revokes their tokens, and removes the targets for their own jobs. All else that they added
    stays.
    Their jobs go on, and their entries stay in the audit log."""
    use_cases.users.remove(name)


@router.get("/tokens", summary="List tokens")
def list_tokens(
    use_cases: InjectedUseCases, limit: LimitParam = 50, cursor: CursorParam = None
) -> Page[schemas.Token]:
    """Your own, oldest first. An admin gets those of all users."""
    records, next_cursor = paginate(use_cases.users.tokens(), limit, cursor)
    return Page[schemas.Token](
        items=[serialize_token(token) for token in records], next_cursor=next_cursor
    )


@router.post(
    "/tokens",
    summary="Create a token",
    status_code=201,
    responses=error_responses(404, 409, 413),
)
def add_token(
    use_cases: InjectedUseCases,
    request: Request,
    asked: TokenRequest,
) -> schemas.NewToken:
    """Unless you are an admin, the new token expires no later than the one that you send."""
    require_token(request)
    token, secret = use_cases.users.add_token(asked.user, asked.name, asked.days)
    return {**serialize_token(token), "token": secret}


@router.delete(
    "/tokens/{token_id}", summary="Revoke a token", status_code=204, responses=error_responses(404)
)
def revoke_token(
    use_cases: InjectedUseCases,
    token_id: Annotated[
        str, Path(min_length=1, max_length=20, description="The token's id, 1 to 20 characters.")
    ],
) -> None:
    """The token ends at once, with its sessions and login links."""
    use_cases.users.revoke(token_id)


AuditFilterParam = Annotated[
    str, Query(max_length=300, description="Only entries with this value, up to 300 characters.")
]


def drop_empty_filters(**wanted: str) -> dict[str, str]:
    return {name: value.strip() for name, value in wanted.items() if value.strip()}


@router.get("/audit", summary="List the audit log")
def list_audit_entries(
    use_cases: InjectedUseCases,
    user: AuditFilterParam = "",
    action: AuditFilterParam = "",
    target: AuditFilterParam = "",
    project: AuditFilterParam = "",
    since: Annotated[
        str | None, Query(alias="from", description=f"Only entries from this time on. {HOUR_HELP}")
    ] = None,
    limit: LimitParam = 50,
    cursor: CursorParam = None,
) -> Page[schemas.AuditEntry]:
    """Newest first: every change, every refused one, and failed logins.

    Entries stay when their job or user is deleted. To record why you make a change, send the
    percent-encoded header `KeepStep-Reason` with it.
    """
    entries, next_cursor = use_cases.audit(
        drop_empty_filters(user=user, action=action, target=target, project=project),
        parse_time_param("from", since),
        limit,
        cursor,
    )
    return Page[schemas.AuditEntry](
        items=[serialize_audit_entry(entry) for entry in entries], next_cursor=next_cursor
    )


links_router = APIRouter(tags=["web pages"])


class LoginLink(BaseModel):
    """A link that works once."""

    path: str = Field(
        description=(
            "Append it to the server's address. Add `&next=/nodes` to choose the first page."
        )
    )
    expires_in_s: int = Field(description="Seconds until the link expires.")


@links_router.post(
    "/login-links",
    summary="Create a login link",
    status_code=201,
    responses=error_responses(403, 413),
)
async def create_login_link(use_cases: InjectedUseCases, request: Request) -> LoginLink:
    """The first browser that opens the link gets a session.

    This call needs the token, so that a session cannot extend itself.
    """
    require_token(request)
    code = credentials.get_verifier(request).links.create(use_cases.principal)
    return LoginLink(path=f"{auth.LOGIN}?code={code}", expires_in_s=credentials.LINK_S)
