"""Answers about users, tokens, projects and the audit log."""

from __future__ import annotations

from api.http.timestamps import format_optional_utc, format_utc
from keepstep import schemas
from orchestrator.accounts.model.permissions import AuditRecord, Permission, TokenRecord, UserRecord
from orchestrator.accounts.principal import Principal
from orchestrator.accounts.service.projects import ProjectView


def serialize_user(user: UserRecord) -> schemas.User:
    return schemas.User(name=user.name, role=user.role.value, projects=list(user.projects))


def serialize_token(token: TokenRecord) -> schemas.Token:
    return schemas.Token(
        id=token.id,
        user=token.user,
        name=token.name,
        created_at=format_utc(token.created_at),
        expires_at=format_utc(token.expires_at),
        last_used_at=format_optional_utc(token.last_used_at),
    )


def serialize_project(view: ProjectView, principal: Principal, warning: str) -> schemas.Project:
    """Return a project for the REST API. Only its viewers see what its jobs get and cost."""
    project = view.project
    may_view = principal.may(Permission.VIEW, project.name)
    return schemas.Project(
        name=project.name,
        quota=project.quota,
        limit=project.limit,
        weight=project.weight,
        unix_user=project.unix_user,
        uid=project.uid,
        paths=list(project.paths) if may_view else [],
        max_cost=project.cost_limit.amount if project.cost_limit and may_view else None,
        defaults=project.defaults if may_view else {},
        secrets=sorted(project.sealed_secrets) if may_view else [],
        used=dict(view.used),
        borrowed=view.borrowed,
        running=view.running,
        waiting=view.waiting,
        warning=warning,
    )


def serialize_audit_entry(entry: AuditRecord) -> schemas.AuditEntry:
    return schemas.AuditEntry(
        id=entry.id or 0,
        at=format_utc(entry.at),
        user=entry.user,
        action=entry.action,
        target=entry.target,
        project=entry.project,
        reason=entry.reason,
        detail=entry.detail,
        address=entry.address,
        token_id=entry.token,
        status=entry.status,
    )
