"""Adds the web pages to the HTTP application."""

from __future__ import annotations

from fastapi import APIRouter, Depends, FastAPI

from api.pages import assets, error_pages, forms, rendering, time_zone
from api.pages.routes import (
    curves,
    job,
    job_actions,
    job_list,
    login,
    nodes,
    submit,
    teams,
    usage,
)

ROUTERS: tuple[APIRouter, ...] = (
    job.router,
    login.router,
    job_list.router,
    nodes.router,
    job_actions.router,
    submit.router,
    teams.router,
    usage.router,
    curves.router,
)


def install_pages(app: FastAPI) -> None:
    """Add all pages. No route of ROUTERS can skip the CSRF check."""
    rendering.compile_templates()
    error_pages.install_error_pages(app)
    app.add_middleware(time_zone.TimeZoneMiddleware)
    for router in (assets.router, login.public):
        app.include_router(router, include_in_schema=False)
    for router in ROUTERS:
        app.include_router(
            router, include_in_schema=False, dependencies=[Depends(forms.read_checked_form)]
        )
