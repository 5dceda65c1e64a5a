"""The pages about sharing the cluster: projects for everyone; users and the audit log for
admins.
"""

from __future__ import annotations

import json
from collections.abc import Generator
from urllib.parse import urlencode

from fastapi import APIRouter, Request, Response
from fastapi.responses import StreamingResponse

from api.http import threads
from api.http.pagination import PAGE_SIZE
from api.pages.rendering import render_page
from api.rest.dependencies import CursorParam, InjectedUseCases
from api.rest.routes.audit import AuditFilterParam, drop_empty_filters
from api.rest.serializers.accounts import serialize_audit_entry

router = APIRouter()
EXPORT_PAGE = 1000
_EXPORTS = threads.Lane("audit-export", "database")


@router.get("/projects")
def projects_page(request: Request, use_cases: InjectedUseCases) -> Response:
    is_admin = use_cases.principal.is_admin
    return render_page(
        request,
        "teams/projects.html",
        views=use_cases.projects.all(),
        warning=use_cases.projects.describe_overbooking(),
        users=use_cases.users.all() if is_admin else (),
        tokens=use_cases.users.tokens() if is_admin else (),
        gaps=use_cases.projects.isolation_gaps() if is_admin else (),
    )


@router.get("/audit")
def audit_page(
    request: Request,
    use_cases: InjectedUseCases,
    user: AuditFilterParam = "",
    action: AuditFilterParam = "",
    target: AuditFilterParam = "",
    cursor: CursorParam = None,
) -> Response:
    filters = drop_empty_filters(user=user, action=action, target=target)
    entries, next_cursor = use_cases.audit(filters, None, PAGE_SIZE, cursor)
    return render_page(
        request,
        "teams/audit.html",
        entries=entries,
        chosen=filters,
        query=urlencode(filters),
        cursor=cursor,
        following=next_cursor,
    )


@router.get("/audit/export")
async def audit_export(
    use_cases: InjectedUseCases,
    user: AuditFilterParam = "",
    action: AuditFilterParam = "",
    target: AuditFilterParam = "",
) -> Response:
    """Download the matching entries of the audit log.

    The format is JSON Lines, because a spreadsheet could run text in a CSV file as a formula.
    """

    def lines() -> Generator[str]:
        cursor = None
        while True:
            entries, cursor = use_cases.audit(
                drop_empty_filters(user=user, action=action, target=target),
                None,  # no earliest time
                EXPORT_PAGE,
                cursor,
            )
            yield "".join(json.dumps(serialize_audit_entry(entry)) + "\n" for entry in entries)
            if cursor is None:
                return

    headers = {"Content-Disposition": 'attachment; filename="audit.jsonl"'}
    # ``lines`` blocks on the database, so it runs in a thread.
    return StreamingResponse(
        _EXPORTS.iterate(lines()), media_type="application/jsonl", headers=headers
    )
