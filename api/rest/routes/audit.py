"""The audit log."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query

from api.http import threads
from api.http.pagination import Page
from api.rest.dependencies import Cursor, Limit, ServerContext
from api.rest.routes.costs import HOUR, time_of
from api.rest.serializers.accounts import audit_answer
from keepstep import schemas

router = APIRouter(tags=["users"], route_class=threads.Route)
Filter = Annotated[str, Query(max_length=300, description="Only entries with this value, up to 300 characters.")]


def filters(**wanted: str) -> dict[str, str]:
    return {name: value.strip() for name, value in wanted.items() if value.strip()}


@router.get("/audit", summary="List the audit log")
def audit(
    here: ServerContext,
    user: Filter = "",
    action: Filter = "",
    target: Filter = "",
    project: Filter = "",
    since: Annotated[str | None, Query(alias="from", description=f"Only entries from this time on. {HOUR}")] = None,
    limit: Limit = 50,
    cursor: Cursor = None,
) -> Page[schemas.AuditEntry]:
    """Newest first: every change, every refused one, and failed logins. Entries stay when their job or user is deleted.

    To record why you make a change, send the percent-encoded header `KeepStep-Reason` with it."""
    found, following = here.audit(filters(user=user, action=action, target=target, project=project), time_of("from", since), limit, cursor)
    return Page[schemas.AuditEntry](items=[audit_answer(entry) for entry in found], next_cursor=following)
