"""Health checks and the server's version."""

from __future__ import annotations

from importlib.metadata import version as installed
from typing import Annotated

from fastapi import APIRouter, Depends, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

from api.http import threads
from api.http.errors import RETRY_AFTER_S, error_responses
from api.rest.dependencies import ServerStatus
from api.security import credentials
from orchestrator.errors import Unavailable
from orchestrator.services.accounts.users import SECRET
from workers.contract.messages import SCHEMA

router = APIRouter(tags=["health"], route_class=threads.PooledRoute)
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
    """Users' tokens do not count, because a health check must not wait for their lookup.

    A wrong one is delayed like any guess.
    """
    known = credentials.get_verifier(request)
    given = request.headers.get("authorization", "").partition(" ")[2]
    if not given or SECRET.fullmatch(given):
        return False
    if await known.verify_token(request, given.encode("latin-1")):
        return True
    await known.refuse(request, "")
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
    last 30 s, on whichever server leads. Otherwise returns 503. Needs no token.
    """
    age = None
    detail = "the database responds and the reconciler works"
    problem = status.cluster_problem()
    if problem is not None and not has_own_token:  # Ray's errors name addresses and paths
        problem = NOT_CONNECTED
    try:
        age = status.pass_age_s()
        writable = status.database_writable()
    except Unavailable:
        detail = "the database does not respond"
    else:
        if not writable:
            detail = (
                "the database cannot be written; "
                "check whether it is read-only, locked, or out of disk space"
            )
        elif age is None:
            detail = "the reconciler has not finished its first pass"
        elif age > MAX_PASS_AGE_S:
            detail = (
                f"the reconciler has not finished a pass for {age:.0f} s; "
                f"the limit is {MAX_PASS_AGE_S:.0f} s"
            )
        else:
            detail = detail if problem is None else f"{detail}; {problem}"
            return JSONResponse(
                Ready(
                    ready=True, detail=detail, reconciler_pass_age_s=age, cluster_problem=problem
                ).model_dump()
            )
    body = Ready(ready=False, detail=detail, reconciler_pass_age_s=age, cluster_problem=problem)
    return JSONResponse(body.model_dump(), 503, headers={"Retry-After": str(RETRY_AFTER_S)})


@router.get("/version", summary="Get the server's version", responses=error_responses())
async def version() -> Version:
    return Version(version=installed("keepstep"), schema_version=SCHEMA)
