"""The audit log."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Query

from api.http.pagination import Page
from api.rest.dependencies import CursorParam, InjectedUseCases, LimitParam
from api.rest.routes.costs import HOUR_HELP, parse_time_param
from api.rest.serializers.accounts import serialize_audit_entry
from keepstep import schemas

router = APIRouter(tags=["users"])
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
