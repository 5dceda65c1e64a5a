"""Renders templates. Every value is escaped, and an undefined name is an error."""

from __future__ import annotations

from typing import Any

from fastapi import Request
from fastapi.responses import HTMLResponse, RedirectResponse
from jinja2 import Environment, PackageLoader, StrictUndefined

from api.http.path_prefix import PATH_PREFIX
from api.pages import assets, formats
from api.security import auth, sessions
from keepstep.common.formatting.speed import format_speed
from keepstep.common.formatting.units import format_amount, format_duration
from orchestrator.accounts.model.permissions import Permission
from orchestrator.jobs.model.states import FINAL

POLL = "KeepStep-Poll"  # request header of the script's polls
FILTERS = (
    formats.count,
    formats.plural,
    formats.number,
    formats.percent,
    formats.money,
    formats.when,
    formats.ago,
    formats.zone,
    formats.unix,
)
TEMPLATES = Environment(
    loader=PackageLoader("api.pages"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
TEMPLATES.filters.update({each.__name__: each for each in FILTERS})
TEMPLATES.policies["json.dumps_kwargs"] = {"separators": (",", ":")}
TEMPLATES.filters["amount"] = format_amount
TEMPLATES.filters["duration"] = format_duration
TEMPLATES.filters["speed"] = format_speed
TEMPLATES.tests["ended"] = lambda job: job["state"] in FINAL
TEMPLATES.globals["static"] = assets.asset_url
TEMPLATES.globals["root"] = PATH_PREFIX.get


def compile_templates() -> None:
    """Compile all templates, so that the first visitor does not wait for that."""
    for name in TEMPLATES.list_templates(["html"]):
        TEMPLATES.get_template(name)


def is_poll(request: Request) -> bool:
    """Return whether the request is a poll by the page's script.

    The script uses only the title and the elements with ``data-live``.
    """
    return POLL in request.headers


def render_page(
    request: Request, template: str, /, status: int = 200, **values: Any
) -> HTMLResponse:
    """Render ``template``.

    Besides ``values`` it sees ``request``, ``now``, ``polled``, ``csrf``, ``user`` and ``may``.
    """
    common = {
        "request": request,
        "now": request.app.state.control.clock.now(),
        "polled": is_poll(request),
        "csrf": sessions.get_csrf_value(request.scope),
    }
    principal = request.scope.get(auth.PRINCIPAL)
    # The server's own token has no ``token`` record, and pages show no user name for it.
    common["user"] = principal.user if principal and principal.token else ""
    common["may"] = lambda permission, project=None: (
        principal is not None and principal.may(Permission[permission], project)
    )
    html = TEMPLATES.get_template(template).render(common | values)
    # A lone surrogate in a value cannot be encoded as UTF-8, and must not fail the page.
    return HTMLResponse(html.encode(errors="replace"), status)


def redirect(path: str) -> RedirectResponse:
    """Send the browser to ``path`` with a GET, so that a reload does not repeat an action."""
    return RedirectResponse(path, 303)
