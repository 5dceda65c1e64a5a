"""Links that sign a browser in."""

from __future__ import annotations

from fastapi import APIRouter, Request
from pydantic import BaseModel, Field

from api.server import auth, connections, sessions
from api.server.body import no_fields
from api.server.errors import ApiProblem, documented

router = APIRouter(tags=["web pages"])


class LoginLink(BaseModel):
    """A link that works once."""

    path: str = Field(description="Append it to the server's address. Add `&next=/nodes` to choose the first page.")
    expires_in_s: int = Field(description="Seconds until the link expires.")


@router.post("/login-links", summary="Create a login link", status_code=201, dependencies=[no_fields], responses=documented(403, 413))
async def create_login_link(request: Request) -> LoginLink:
    """The first browser that opens the link gets a session. This call needs the token, so that a session cannot extend itself."""
    if sessions.csrf_of(request.scope):
        raise ApiProblem(403, "token_required", "a session cannot create login links; send `Authorization: Bearer <token>`")
    return LoginLink(path=f"{connections.LOGIN}?code={auth.of(request).links.create()}", expires_in_s=sessions.LINK_S)
