"""Health checks and the server's version."""

from __future__ import annotations

from importlib.metadata import version as installed
from typing import Annotated

from fastapi import APIRouter, Depends, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

from api.http.errors import RETRY_AFTER_S, error_responses
from api.rest.dependencies import ServerStatus
from api.security import credentials
from orchestrator.errors import Unavailable
from orchestrator.services.accounts.users import SECRET
from workers.contract.messages import SCHEMA

router = APIRouter(tags=["health"])
MAX_PASS_AGE_S = 30.0
NOT_CONNECTED = "the server is not connected to its cluster; server.log says why"


class Health(BaseModel):
    status: str


class Ready(BaseModel):
    """Whether KeepStep manages jobs."""

    ready: bool
    detail: str
    reconciler_pass_age_s: float | None = Field(
        description="Seconds since the control loop last finished a pass. null before the first."
    )
    cluster_problem: str | None = Field(
        description=(
            "Why the server is not connected to its Ray cluster, since when, "
            "and how often it has tried to reconnect. null if it is connected. "
            "The server still accepts requests and new jobs, so this alone does not cause a 503. "
            "The details need the server's own token."
        )
    )


class Version(BaseModel):
    version: str
    api: str = "v1"
    schema_version: int = Field(description="Version of the messages between server and nodes.")


@router.get("/healthz", summary="Check whether the server responds")
async def healthz() -> Health:
    """Does not check the database or the cluster. Needs no token."""
    return Health(status="ok")


async def _has_own_token(request: Request) -> bool:
    """Return whether the request has the server's own token.

    Users' tokens do not count, because a health check must not wait for their lookup. A wrong
    token is delayed like any other guess.
    """
    verifier = credentials.get_verifier(request)
    _scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if not token or SECRET.fullmatch(token):  # only users' tokens have that form
        return False
    if await verifier.verify_token(request, token.encode("latin-1")):
        return True
    # This logs the wrong token's sender and waits, but raises nothing. The empty reason keeps it
    # out of the audit log.
    await verifier.refuse(request, "")
    return False


@router.get(
    "/readyz",
    summary="Check whether jobs are managed",
    responses={503: {"model": Ready, "description": "Not ready"}},
)
def readyz(
    status: ServerStatus, has_own_token: Annotated[bool, Depends(_has_own_token)]
) -> JSONResponse:
    """Returns 200 if the database accepts writes and the control loop finished a pass within the
    last 30 s. Otherwise returns 503. Needs no token.
    """
    is_ready = False
    pass_age_s = None
    cluster_problem = status.cluster_problem()
    if cluster_problem is not None and not has_own_token:  # Ray's errors name addresses and paths
        # Anyone may call this route, so only the server's own token gets the details.
        cluster_problem = NOT_CONNECTED
    try:
        pass_age_s = status.pass_age_s()
        writable = status.database_writable()
    except Unavailable:
        detail = "the database does not respond"
    else:
        if not writable:
            detail = (
                "the database cannot be written; "
                "check whether it is read-only, locked, or out of disk space"
            )
        elif pass_age_s is None:
            detail = "the reconciler has not finished its first pass"
        elif pass_age_s > MAX_PASS_AGE_S:
            detail = (
                f"the reconciler has not finished a pass for {pass_age_s:.0f} s; "
                f"the limit is {MAX_PASS_AGE_S:.0f} s"
            )
        else:
            is_ready = True
            detail = "the database responds and the reconciler works"
            if cluster_problem is not None:
                detail += f"; {cluster_problem}"
    body = Ready(
        ready=is_ready,
        detail=detail,
        reconciler_pass_age_s=pass_age_s,
        cluster_problem=cluster_problem,
    )
    if is_ready:
        return JSONResponse(body.model_dump())
    return JSONResponse(body.model_dump(), 503, headers={"Retry-After": str(RETRY_AFTER_S)})


@router.get("/version", summary="Get the server's version", responses=error_responses())
async def version() -> Version:
    return Version(version=installed("keepstep"), schema_version=SCHEMA)
