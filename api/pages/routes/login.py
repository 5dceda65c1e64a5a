"""Signing in and out."""

from __future__ import annotations

import re
from contextlib import suppress

from fastapi import APIRouter, Request, Response

from api.pages import forms
from api.pages.rendering import page, redirect
from api.server import auth, connections, sessions
from api.server.errors import ApiProblem
from orchestrator.errors import Unavailable

HOME = "/jobs"
LOCAL = re.compile(r"/(?![/\\])[!-~]{0,999}")  # browsers read //host and /\host as another site, and drop tabs and line breaks first
NOT_REVOKED = (
    "this browser is signed out, but the database did not answer, so copies of its cookie stay valid. If there may be any, change the token"
)
public, router = APIRouter(), APIRouter()


def destination(wanted: str) -> str:
    """Return ``wanted`` if it is a path on this server, else the list of jobs."""
    return wanted if LOCAL.fullmatch(wanted) else HOME


@router.get("/")
async def home() -> Response:
    return redirect(HOME)


@public.get("/login")
async def login_form(request: Request, next: str = HOME, code: str = "") -> Response:
    """Show the form, or exchange the ``code`` of a login link for a session."""
    credentials, wanted = auth.of(request), destination(next)
    link_id = credentials.links.id_of(code)
    if link_id is not None and await credentials.sessions.use_link(link_id):
        return await _signed_in(request, wanted)
    if await credentials.sessions.active(request):
        return redirect(wanted)
    if code or credentials.sessions.cookie in request.cookies:
        await credentials.delay(request)
    return page(request, "login.html", 403 if code else 200, next=wanted, refused="link" if code else None)


@public.post("/login")
async def sign_in(request: Request) -> Response:
    """Exchange the token for a session. The token is this form's CSRF value: another site does not know it."""
    if not connections.is_small_login(request.scope):
        raise ApiProblem(413, "body_too_large", f"the login form may have {connections.LOGIN_BYTES} bytes; paste only the token")
    fields, credentials = await forms.fields_of(request), auth.of(request)
    wanted = destination(fields.get("next", HOME))
    if not credentials.is_token(fields.get("token", "").strip().encode()):
        await credentials.delay(request)
        return page(request, "login.html", 403, next=wanted, refused="token")
    return await _signed_in(request, wanted)


@router.post(auth.LOGOUT)
async def sign_out(request: Request) -> Response:
    """Revoke the session. Remove the cookie even if that fails."""
    try:
        await auth.of(request).sessions.revoke(request)
        response: Response = redirect("/login")
    except Unavailable:
        response = await request.app.exception_handlers[ApiProblem](request, ApiProblem(503, "unavailable", NOT_REVOKED))
    return _with_cookie(request, response, "", 0)


async def _signed_in(request: Request, path: str) -> Response:
    """Start a session, or renew the current one so that forms in other tabs stay valid."""
    known, current = auth.of(request).sessions, None
    with suppress(Unavailable):
        current = await known.active(request)
    return _with_cookie(request, redirect(path), known.create(current), sessions.SESSION_S)


def _with_cookie(request: Request, response: Response, value: str, lifetime_s: int) -> Response:
    # A client that fakes these headers only restricts its own cookie.
    schemes = (request.scope["scheme"], request.headers.get("x-forwarded-proto", ""), request.headers.get("origin", ""))
    secure = any(scheme.startswith("https") for scheme in schemes)
    response.set_cookie(auth.of(request).sessions.cookie, value, lifetime_s, secure=secure, httponly=True, samesite="lax")
    return response
