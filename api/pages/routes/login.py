"""Signing in and out.

A browser gets a session cookie in exchange for a token, for a login link that works once, or
through single sign-on. A principal is the user behind any of these. ``verifier.refuse`` notes a
failed try and delays its answer, which slows down guessing.
"""

import re
from contextlib import suppress

from fastapi import APIRouter, Request, Response
from fastapi.concurrency import run_in_threadpool

from api.http import body
from api.http.errors import HttpError
from api.pages import rendering
from api.pages.rendering import redirect, render_page
from api.security import auth, credentials, single_sign_on
from orchestrator.accounts.principal import Principal
from orchestrator.errors import Unavailable

HOME = "/jobs"
SINGLE_SIGN_ON_S = 12 * 3600  # then the provider is asked again, which may have removed the user
# Browsers read //host and /\host as another site, and drop tabs and line breaks first.
LOCAL_PATH = re.compile(r"/(?![/\\])[!-~]{0,999}")
NOT_REVOKED = (
    "this browser is signed out, but the database did not answer, "
    "so copies of its cookie stay valid. If there may be any, change the token"
)
LOGIN_LIMIT = body.BodyLimit(  # the only body that is read without a token
    4096, "body_too_large", "the login form may have 4096 bytes; paste only the token"
)
public = APIRouter()
router = APIRouter()


def choose_redirect_path(next_path: str) -> str:
    """Return ``next_path`` if it is a path on this server, else the list of jobs."""
    return next_path if LOCAL_PATH.fullmatch(next_path) else HOME


@router.get("/")
async def home() -> Response:
    return redirect(HOME)


@public.get("/login")
async def login_form(request: Request, next: str = HOME, code: str = "") -> Response:
    """Show the form, or exchange the ``code`` of a login link for a session."""
    verifier = credentials.get_verifier(request)
    next_path = choose_redirect_path(next)
    # A ticket is a login link or a session. The id is None if there is no code, or if the code is
    # forged or expired.
    link_id = verifier.links.read_ticket_id(code)
    signed_in = await verifier.verify_session(request)
    link_principal = None if link_id is None else await verifier.verify_ticket(request, link_id)
    # Refuse a link for a different user, or another site could swap the session.
    if link_principal and signed_in and signed_in.user != link_principal.user:
        raise HttpError(
            403,
            "cross_origin",
            f"this link is for {link_principal.user}, but you are {signed_in.user}; sign out first",
        )
    if link_id is not None and link_principal and await verifier.sessions.use_link(link_id):
        return await _start_session(request, link_principal, next_path, "with a login link")
    if signed_in:
        return redirect(next_path)
    # The browser has sent a link or a cookie, and neither is valid. Both get the delay, but only a
    # bad link goes into the audit log, which skips an empty reason.
    if code or verifier.sessions.cookie in request.cookies:
        await verifier.refuse(request, "the login link is wrong, used or expired" if code else "")
    return _render_login_form(request, next_path, "link" if code else None)


@public.post("/login")
async def sign_in(request: Request) -> Response:
    """Exchange a token for a session."""
    body.set_limit(request, LOGIN_LIMIT)
    fields = await rendering.read_form_fields(request, max_files=0)
    verifier = credentials.get_verifier(request)
    next_path = choose_redirect_path(fields.get("next", HOME))
    principal = await verifier.verify_token(request, fields.get("token", "").strip().encode())
    if principal is None:
        await verifier.refuse(request, "the token is unknown, revoked or expired")
        return _render_login_form(request, next_path, "token")
    # Another site must not sign this browser in with a user's token that it knows. The server's
    # own token, for which ``principal.token`` is None, is exempt.
    if (
        principal.token is not None
        and "origin" in request.headers
        and not credentials.is_same_origin(request.headers)
    ):
        raise HttpError(
            403, "cross_origin", "another site tried to sign you in as one of its users"
        )
    return await _start_session(request, principal, next_path, "with a token")


@public.get(auth.SINGLE_SIGN_ON)
async def to_provider(request: Request, next: str = HOME) -> Response:
    """Start single sign-on: send the browser to the identity provider."""
    provider = _require_provider(request)
    # Remember where to go afterward, in the cookie that lasts for this sign-in.
    request.session["next"] = choose_redirect_path(next)
    async with provider.slot():
        return await provider.redirect_to_provider(request)


@public.get(f"{auth.SINGLE_SIGN_ON}/callback")
async def from_provider(request: Request) -> Response:
    """Finish single sign-on: start a session for the user whom the provider vouches for."""
    provider = _require_provider(request)
    verifier = credentials.get_verifier(request)
    next_path = request.session.pop("next", HOME)
    try:
        # This limits how many sign-ins wait for the provider at once.
        async with provider.slot():
            email = await provider.fetch_verified_email(request)
        principal = await run_in_threadpool(verifier.users.sign_in, email, SINGLE_SIGN_ON_S)
        if principal is None:
            raise single_sign_on.SignInError(
                f"KeepStep has no user {email[:200]}; ask an admin to add you"
            )
    except single_sign_on.SignInError as error:
        await verifier.refuse(request, str(error))
        return _render_login_form(request, next_path, "provider", str(error))
    return await _start_session(request, principal, next_path, "with single sign-on")


def _require_provider(request: Request) -> single_sign_on.OidcProvider:
    provider = single_sign_on.get_provider(request)
    if provider is None:
        raise HttpError(404, "no_such_route", "single sign-on is not set up")
    return provider


def _render_login_form(
    request: Request, next_path: str, refused: str | None, why: str = ""
) -> Response:
    """Render the login form. ``refused``: what has failed ("link", "token" or "provider")."""
    has_provider = single_sign_on.get_provider(request) is not None
    return render_page(
        request,
        "login.html",
        403 if refused else 200,
        next=next_path,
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
    return _with_cookie(request, response, value="", lifetime_s=0)


async def _start_session(
    request: Request, principal: Principal, path: str, login_method: str
) -> Response:
    """Start a session, or renew the current one so that forms in other tabs stay valid."""
    verifier = credentials.get_verifier(request)
    current_session = None
    # Both calls need the database. The server's own token does not, so its admin can still sign
    # in during an outage, to see what is wrong.
    with suppress(Unavailable):
        current_session = await verifier.sessions.read_active(request)
        await verifier.record_login(request, principal, login_method)
    return _with_cookie(
        request,
        redirect(path),
        verifier.sessions.create(principal, current_session),
        credentials.SESSION_S,
    )


def _with_cookie(request: Request, response: Response, value: str, lifetime_s: int) -> Response:
    """Set the session cookie. It is marked secure if the browser uses HTTPS, also via a proxy."""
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
