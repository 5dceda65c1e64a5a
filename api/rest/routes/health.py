"""Health checks."""

from __future__ import annotations

from fastapi import APIRouter
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

from api.http.errors import RETRY_AFTER_S
from api.rest.dependencies import ServerStatus
from orchestrator.errors import Unavailable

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
            "Says that the server is not connected to its Ray cluster. null if it is connected. "
            "The server still accepts requests and new jobs, so this alone does not cause a 503."
        )
    )


@router.get("/healthz", summary="Check whether the server responds")
async def get_health() -> Health:
    """Does not check the database or the cluster. Needs no token."""
    return Health(status="ok")


@router.get(
    "/readyz",
    summary="Check whether jobs are managed",
    responses={503: {"model": Ready, "description": "Not ready"}},
)
def get_readiness(status: ServerStatus) -> JSONResponse:
    """Returns 200 if the database accepts writes and the control loop finished a pass within the
    last 30 s. Otherwise returns 503. Needs no token.
    """
    problem = _find_problem(status)
    # Anyone may call this route, and Ray's errors name addresses and paths.
    cluster_problem = NOT_CONNECTED if status.cluster_problem() else None
    body = Ready(
        ready=problem is None,
        detail=problem or cluster_problem or "the database responds and the reconciler works",
        reconciler_pass_age_s=status.pass_age_s(),
        cluster_problem=cluster_problem,
    )
    if problem is None:
        return JSONResponse(body.model_dump())
    return JSONResponse(body.model_dump(), 503, headers={"Retry-After": str(RETRY_AFTER_S)})


def _find_problem(status: ServerStatus) -> str | None:
    try:
        if not status.database_writable():
            return (
                "the database cannot be written; "
                "check whether it is read-only, locked, or out of disk space"
            )
    except Unavailable:
        return "the database does not respond"
    pass_age_s = status.pass_age_s()
    if pass_age_s is None:
        return "the reconciler has not finished its first pass"
    if pass_age_s > MAX_PASS_AGE_S:
        return f"the reconciler has not finished a pass for {pass_age_s:.0f} s"
    return None
