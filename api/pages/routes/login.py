"""Signing in and out."""

from __future__ import annotations

import re

from fastapi import APIRouter, Request, Response

from api.pages import forms
from api.pages.rendering import page, redirect
from api.server import auth, sessions

HOME = "/jobs"
LOCAL = re.compile(r"/(?![/\\])[!-~]{0,999}")  # browsers read //host and /\host as another site, and drop tabs and line breaks first
public, router = APIRouter(), APIRouter()


def destination(wanted: str) -> str:
    """Return ``wanted`` if it is a path on this server, else the list of jobs."""
    return wanted if LOCAL.fullmatch(wanted) else HOME


@router.get("/")
async def home() -> Response:
    return redirect(HOME)


@public.get("/login")
async def login_form(request: Request, next: str = HOME) -> Response:
    if auth.of(request).sessions.read(request) is not None:
        return redirect(destination(next))
    return page(request, "login.html", next=destination(next), refused=None)


@public.post("/login")
async def sign_in(request: Request) -> Response:
    """Exchange the token for a session. The token is this form's CSRF value: another site does not know it."""
    fields, credentials = await forms.fields_of(request), auth.of(request)
    wanted = destination(fields.get("next", HOME))
    if not credentials.is_token(fields.get("token", "").strip().encode()):
        await credentials.delay(request)
        return page(request, "login.html", 403, next=wanted, refused="token")
    return _with_cookie(request, wanted, credentials.sessions.create(), sessions.SESSION_S)


@router.post("/logout")
async def sign_out(request: Request) -> Response:
    return _with_cookie(request, "/login", "", 0)


def _with_cookie(request: Request, path: str, value: str, lifetime_s: int) -> Response:
    response = redirect(path)
    # A client that fakes these headers only restricts its own cookie.
    schemes = (request.scope["scheme"], request.headers.get("x-forwarded-proto", ""), request.headers.get("origin", ""))
    secure = any(scheme.startswith("https") for scheme in schemes)
    response.set_cookie(auth.of(request).sessions.cookie, value, lifetime_s, secure=secure, httponly=True, samesite="lax")
    return response
