"""Dependencies and parameters that several routes share."""

from itertools import islice
from typing import Annotated, cast

from fastapi import Depends, Path, Query, Request

from api.http.errors import validation_error
from api.security import auth
from keepstep.schemas import FieldProblem
from orchestrator.bootstrap import ControlPlane
from orchestrator.jobs.spec.errors import MAX_PROBLEMS
from orchestrator.use_cases import ServerHealth, UseCases


# Async, because FastAPI runs other dependencies in a thread.
async def _use_cases(request: Request) -> UseCases:
    """Return the server's operations, with the rights of whoever sent the request."""
    control = cast(ControlPlane, request.app.state.control)
    return control.use_cases(auth.get_principal(request.scope))


async def _status(request: Request) -> ServerHealth:
    return cast(ControlPlane, request.app.state.control).services.health


InjectedUseCases = Annotated[UseCases, Depends(_use_cases)]
ServerStatus = Annotated[ServerHealth, Depends(_status)]
JobRefParam = Annotated[
    str,
    Path(
        min_length=1,
        max_length=200,
        description=(
            "Job id or name, 1 to 200 characters. If shared: the newest job, active first; "
            "409 if projects share it."
        ),
    ),
]
IncidentNumberParam = Annotated[
    int, Path(ge=0, le=10**9, description="As in the list of incidents, 0 to 1000000000.")
]
LimitParam = Annotated[
    int, Query(ge=1, le=200, description="Maximum number of items per page, 1 to 200.")
]
CursorParam = Annotated[
    str | None,
    Query(
        max_length=500, description="`next_cursor` from the previous page, at most 500 characters."
    ),
]


async def refuse_unknown_params(request: Request) -> None:
    """Refuse unknown query parameters, so that a misspelled one is not silently ignored."""
    known_names = [field.alias for field in request.scope["route"].dependant.query_params]
    message = f"unknown parameter; known here: {', '.join(known_names) or 'none'}"
    # The error lists ``MAX_PROBLEMS`` names. One more lets it say that there are others.
    unknown_names = list(
        islice((name for name in request.query_params if name not in known_names), MAX_PROBLEMS + 1)
    )
    if unknown_names:
        raise validation_error(
            [FieldProblem(field=name, message=message) for name in unknown_names]
        )
