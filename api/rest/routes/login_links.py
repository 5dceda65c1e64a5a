"""Links that sign a browser in."""

from __future__ import annotations

from fastapi import APIRouter, Request
from pydantic import BaseModel, Field

from api.http.errors import error_responses
from api.rest.dependencies import InjectedUseCases
from api.rest.routes.users import require_token
from api.security import auth, credentials, sessions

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
    return LoginLink(path=f"{auth.LOGIN}?code={code}", expires_in_s=sessions.LINK_S)
