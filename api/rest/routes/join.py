"""Join tokens, and the requests of `keepstep join`.

Those are not in the public API, and ``auth`` checks their token.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Body, Request
from pydantic import Field

from api.http.body import RequestBody
from api.http.errors import error_responses
from api.joining import messages
from api.joining.gate import THREADS, get_join_gate
from api.joining.tokens import LIFETIME_S
from api.rest.dependencies import InjectedUseCases
from api.rest.routes.users import require_token
from api.security import auth, credentials
from keepstep import schemas

router = APIRouter(tags=["nodes"])
machine_router = APIRouter(include_in_schema=False)


class InvitationRequest(RequestBody):
    """How long machines can join."""

    expires_in_s: float = Field(
        LIFETIME_S, ge=1, le=31536000, description="Seconds until the token expires, 1 to 31536000."
    )


@router.post(
    "/join-tokens",
    summary="Create a join token",
    status_code=201,
    responses=error_responses(409, 413, 422),
)
async def create_join_token(
    use_cases: InjectedUseCases,
    request: Request,
    asked: Annotated[InvitationRequest, Body(default_factory=InvitationRequest)],
) -> schemas.Invitation:
    """Returns the line that adds machines to the cluster.

    Its token also ends with the token that you send. Returns 409 unless the server
    runs as `keepstep up --host ADDRESS`.
    """
    require_token(request)
    return get_join_gate(request).invite(asked.expires_in_s, use_cases.principal.token_id or "")


@machine_router.post(messages.FACTS)
async def describe_server(request: Request) -> messages.ServerFacts:
    return await get_join_gate(request).describe()


@machine_router.post(messages.JOIN)
async def join(
    request: Request,
    asked: messages.JoinRequest,
) -> messages.JoinVerdict:
    # Decide whether a machine may join the cluster. The checks block on the network,
    # so they run in a thread. ISSUER is the admin who created the join token.
    return await THREADS.run(
        get_join_gate(request).decide,
        asked,
        credentials.client_address(request),
        request.scope[auth.ISSUER],
    )
