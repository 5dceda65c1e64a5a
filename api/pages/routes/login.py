"""Signing in and out."""

from __future__ import annotations

import re
from contextlib import suppress

from fastapi import APIRouter, Request, Response

from api.http import connections
from api.http.errors import HttpError
from api.pages import forms
from api.pages.rendering import redirect, render_page
from api.security import auth, credentials, sessions, single_sign_on
from orchestrator.errors import Unavailable
from orchestrator.principal import Principal

HOME = "/jobs"
SINGLE_SIGN_ON_S = 12 * 3600  # then the provider is asked again, which may have removed the user
# Browsers read //host and /\host as another site, and drop tabs and line breaks first.
LOCAL = re.compile(r"/(?![/\\])[!-~]{0,999}")
NOT_REVOKED = (
    "this browser is signed out, but the database did not answer, "
    "so copies of its cookie stay valid. If there may be any, change the token"
)
public = APIRouter()
router = APIRouter()


def choose_redirect_path(wanted: str) -> str:
    """Return ``wanted`` if it is a path on this server, else the list of jobs."""
    return wanted if LOCAL.fullmatch(wanted) else HOME


@router.get("/")
async def home() -> Response:
    return redirect(HOME)


@public.get("/login")
async def login_form(request: Request, next: str = HOME, code: str = "") -> Response:
    """Show the form, or exchange the ``code`` of a login link for a session."""
    known = credentials.get_verifier(request)
    wanted = choose_redirect_path(next)
    link_id = known.links.read_ticket_id(code)
    present = await known.verify_session(request)
    principal = None if link_id is None else await known.verify_ticket(request, link_id)
    # Else another site could swap the session.
    if principal and present and present.user != principal.user:
        raise HttpError(
            403,
            "cross_origin",
            f"this link is for {principal.user}, but you are {present.user}; sign out first",
        )
    if link_id is not None and principal and await known.sessions.use_link(link_id):
        return await _start_session(request, principal, wanted, "with a login link")
    if present:
        return redirect(wanted)
    if code or known.sessions.cookie in request.cookies:
        await known.refuse(request, "the login link is wrong, used or expired" if code else "")
    return _render_login_form(request, wanted, "link" if code else None)


@public.post("/login")
async def sign_in(request: Request) -> Response:
    """Exchange a token for a session."""
    if not connections.is_small_login(request.scope):
        raise HttpError(
            413,
            "body_too_large",
            f"the login form may have {connections.LOGIN_BYTES} bytes; paste only the token",
        )
    fields = await forms.read_form_fields(request)
    known = credentials.get_verifier(request)
    wanted = choose_redirect_path(fields.get("next", HOME))
    principal = await known.verify_token(request, fields.get("token", "").strip().encode())
    if principal is None:
        await known.refuse(request, "the token is unknown, revoked or expired")
        return _render_login_form(request, wanted, "token")
    if (
        principal.token is not None
        and "origin" in request.headers
        and not sessions.is_same_origin(request.headers)
    ):
        raise HttpError(
            403, "cross_origin", "another site tried to sign you in as one of its users"
        )
    return await _start_session(request, principal, wanted, "with a token")


@public.get(auth.SINGLE_SIGN_ON)
async def to_provider(request: Request, next: str = HOME) -> Response:
    provider = _require_provider(request)
    request.session["next"] = choose_redirect_path(next)
    async with provider.slot():
        return await provider.begin(request)


@public.get(f"{auth.SINGLE_SIGN_ON}/callback")
async def from_provider(request: Request) -> Response:
    provider = _require_provider(request)
    known = credentials.get_verifier(request)
    wanted = request.session.pop("next", HOME)
    try:
        async with provider.slot():
            email = await provider.email(request)
        principal = await credentials.LOOKUPS.ask(known.users.sign_in, email, SINGLE_SIGN_ON_S)
        if principal is None:
            raise single_sign_on.SignInError(
                f"KeepStep has no user {email[:200]}; ask an admin to add you"
            )
    except single_sign_on.SignInError as error:
        await known.refuse(request, str(error))
        return _render_login_form(request, wanted, "provider", str(error))
    return await _start_session(request, principal, wanted, "with single sign-on")


def _require_provider(request: Request) -> single_sign_on.OidcProvider:
    provider = single_sign_on.get_provider(request)
    if provider is None:
        raise HttpError(404, "no_such_route", "single sign-on is not set up")
    return provider


def _render_login_form(
    request: Request, wanted: str, refused: str | None, why: str = ""
) -> Response:
    has_provider = single_sign_on.get_provider(request) is not None
    return render_page(
        request,
        "login.html",
        403 if refused else 200,
        next=wanted,
        refused=refused,
        why=why,
        has_provider=has_provider,
    )


@router.post(auth.LOGOUT)
async def sign_out(request: Request) -> Response:
    """Revoke the session. Remove the cookie even if that fails."""
    try:
        await credentials.get_verifier(request).sessions.revoke(request)
        response: Response = redirect("/login")
    except Unavailable:
        response = await request.app.exception_handlers[HttpError](
            request, HttpError(503, "unavailable", NOT_REVOKED)
        )
    return _with_cookie(request, response, "", 0)


async def _start_session(request: Request, principal: Principal, path: str, how: str) -> Response:
    """Start a session, or renew the current one so that forms in other tabs stay valid."""
    known = credentials.get_verifier(request)
    current = None
    # The first admin can sign in without the database, to see what is wrong.
    with suppress(Unavailable):
        current = await known.sessions.active(request)
        await known.record_login(request, principal, how)
    return _with_cookie(
        request, redirect(path), known.sessions.create(principal, current), sessions.SESSION_S
    )


def _with_cookie(request: Request, response: Response, value: str, lifetime_s: int) -> Response:
    # A client that fakes these headers only restricts its own cookie.
    schemes = (
        request.scope["scheme"],
        request.headers.get("x-forwarded-proto", ""),
        request.headers.get("origin", ""),
    )
    secure = any(scheme.startswith("https") for scheme in schemes)
    response.set_cookie(
        credentials.get_verifier(request).sessions.cookie,
        value,
        lifetime_s,
        secure=secure,
        httponly=True,
        samesite="lax",
    )
    return response
