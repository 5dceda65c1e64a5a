"""Checks the bearer token or the session cookie before a request is processed.

Invariants: every path needs one of them, even an unknown path, except OPEN paths and ASSETS; tokens are compared in constant time; no URL
may carry the token, which keeps it out of access logs; a wrong token delays only its sender; a cookie permits changes only from our own
pages.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import re
from typing import cast
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from api.server import connections, errors, sessions
from api.server.flood_log import Repeated
from orchestrator.adapters.db.store import SqlStore
from orchestrator.errors import Unavailable
from orchestrator.ports import Clock
from orchestrator.principal import TOKEN_HOLDER, Principal

log = logging.getLogger(__name__)
OPEN = frozenset({"/healthz", "/readyz", "/openapi.json", "/docs", connections.LOGIN})
ASSETS = ("/docs/", "/static/")  # contain only stylesheets, scripts and icons
PAGES = re.compile(r"/$|/(jobs|nodes|submit|login|logout)(/|$)")
PRINCIPAL = "keepstep.principal"  # key in the scope of an authenticated request
LOGOUT = "/logout"
READS = ("GET", "HEAD")
CLOSE = {"Connection": "close"}  # a browser's next request would wait behind the body that we do not read
REFUSE_S = 1.0  # delay of a refusal; limits 1000 connections to 1000 guesses a second


class Credentials:
    """The token, and the sessions and login links that are signed with it."""

    def __init__(self, token: str, clock: Clock, store: SqlStore) -> None:
        self.sessions = sessions.Sessions(token, clock, store)
        self.links = sessions.Tickets(token, "login link", sessions.LINK_S, clock)
        self._expected = _digest(token.encode())
        self._refused = Repeated(log, "refused a request without the right token")

    def is_token(self, given: bytes) -> bool:
        return hmac.compare_digest(_digest(given), self._expected)

    async def delay(self, request: Request) -> None:
        """Log a refused request and make its sender wait."""
        self._refused.add(request.client.host if request.client else "an unknown address")
        await asyncio.sleep(REFUSE_S)


def of(request: Request) -> Credentials:
    """Return the credentials of the server that answers ``request``."""
    return cast(Credentials, request.app.state.credentials)


def principal_of(scope: Scope) -> Principal:
    """Return who sent the request. Raises KeyError at an OPEN path, so its route cannot use anything that needs a principal."""
    return cast(Principal, scope[PRINCIPAL])


def wants_page(request: Request) -> bool:
    """Return whether a person expects HTML: at the path of a page, or with a browser at any path outside the REST API."""
    path = request.scope["path"]
    return bool(PAGES.match(path)) or ("text/html" in request.headers.get("accept", "") and not path.startswith("/api/"))


class Authentication:
    """ASGI middleware that refuses requests without the token or a session, and gives all others their principal."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" or scope["path"] in OPEN or scope["path"].startswith(ASSETS):
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        try:
            found = await _identify(request)
        except Unavailable as error:  # the application's handlers do not cover middleware
            found = cast(Response, await request.app.exception_handlers[Unavailable](request, error))
            found.headers.update(CLOSE)
        if isinstance(found, Response):
            await found(scope, receive, send)
        else:
            scope[PRINCIPAL] = found
            with connections.trusted(scope):
                await self._app(scope, receive, send)


async def _identify(request: Request) -> Principal | Response:
    """Return who sends the request, or the answer that refuses it. Raises Unavailable."""
    credentials, holder = of(request), Principal(TOKEN_HOLDER, request.client.host if request.client else "unknown")
    scheme, _, given = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        if credentials.is_token(given.strip(" \t").encode("latin-1")):
            return holder
    elif await _session(request):
        if request.method in READS or sessions.same_origin(request.headers):
            return holder
        detail = "a session permits changes only from KeepStep's own pages; send the token instead"
        return errors.answer(403, "cross_origin", detail, headers=CLOSE)
    elif wants_page(request) and (request.method in READS or "origin" in request.headers):  # browsers send Origin with every form
        if credentials.sessions.cookie in request.cookies:  # a forged cookie is a guess too
            await credentials.delay(request)
        return _to_login(request)
    await credentials.delay(request)
    what = "that is not this server's token" if scheme else "the request has no token"
    detail = f"{what}: send `Authorization: Bearer <token>`; it is in the file `token` of the server's state folder"
    return errors.answer(401, "not_authenticated", detail, headers={"WWW-Authenticate": "Bearer"})


async def _session(request: Request) -> str | None:
    """Return the id of the request's session. Raises Unavailable, but a browser can still sign out from that error's page."""
    known = of(request).sessions
    session = known.read(request)
    request.scope[sessions.CSRF] = session or ""
    return session if request.scope["path"] == LOGOUT else await known.active(request)


def _to_login(request: Request) -> Response:
    if request.method not in READS:
        return RedirectResponse(connections.LOGIN, 303, CLOSE)
    wanted = (request.scope["raw_path"] + b"?" + request.scope["query_string"]).removesuffix(b"?")
    return RedirectResponse(f"{connections.LOGIN}?{urlencode({'next': wanted})}", 303)


def _digest(token: bytes) -> bytes:
    """Hash the token, because comparing in constant time needs equal lengths."""
    return hashlib.sha256(token).digest()
