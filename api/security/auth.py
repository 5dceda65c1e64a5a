"""Authenticates, authorizes and audits each request before it is processed.

Invariants
- Every path needs a token or a session, even an unknown path, except OPEN paths and ASSETS. No URL
  may carry a token.
- The paths of `keepstep join` need a join token, and no other path accepts one.
- A cookie permits changes only from our own pages.
- A change begins only after the audit log has its entry.
- A stream ends within seconds after its user has lost a right. A change needs its rights until its
  body has arrived.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import cast
from urllib.parse import unquote, urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.http import connections, errors, threads
from api.http.request_limits import (
    MAX_REFUSALS,
    RESERVE,
    ConnectionLimiter,
    MemoryLimiter,
    RefusalCounter,
    refusal_limit_error,
)
from api.joining.gate import JoinTokenError, get_join_gate
from api.joining.messages import PATHS as JOIN_PATHS
from api.joining.tokens import GET_A_NEW_LINE
from api.security import credentials, permissions, sessions
from keepstep.common.validation.limits import REASON_HEADER
from orchestrator.core.access.permissions import AuditRecord
from orchestrator.errors import ForbiddenError, RefusedError, Unavailable
from orchestrator.principal import Principal

log = logging.getLogger(__name__)
SINGLE_SIGN_ON = "/login/sso"
OPEN = frozenset(
    {
        "/healthz",
        "/readyz",
        "/openapi.json",
        "/docs",
        connections.LOGIN,
        SINGLE_SIGN_ON,
        f"{SINGLE_SIGN_ON}/callback",
    }
)
ASSETS = ("/docs/", "/static/")  # contain only stylesheets, scripts and icons
PAGES = re.compile(
    r"/$|/(jobs|curves|feed|usage|nodes|projects|admin|audit|submit|login|logout)(/|$)"
)
PRINCIPAL = "keepstep.principal"  # key in the scope of an authenticated request
# Key in the scope of a joining machine's request: the admin who has created its token.
ISSUER = "keepstep.issuer"
STATUS = "keepstep.status"  # key in the scope of an audited request, once its answer begins
LOGOUT = "/logout"
READS = ("GET", "HEAD")
# A browser's next request would wait behind the body that we do not read.
CLOSE = {"Connection": "close"}
RECHECK_S = 5.0
_AUDIT = threads.RequestPool("audit", 4, "database")


def get_principal(scope: Scope) -> Principal:
    """Return who sent the request.

    Raises KeyError at an OPEN path, so its route cannot use anything that needs a principal.
    """
    return cast(Principal, scope[PRINCIPAL])


def wants_page(request: Request) -> bool:
    """Return whether a person expects HTML: at the path of a page, or with a browser at any path
    outside the REST API.
    """
    path = request.scope["path"]
    return bool(PAGES.match(path)) or (
        "text/html" in request.headers.get("accept", "") and not path.startswith("/api/")
    )


class AuthMiddleware:
    """ASGI middleware that refuses unknown callers, and users who lack the permission.

    The others get their principal.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._connections = ConnectionLimiter()
        self._memory = MemoryLimiter()
        self._refusals = RefusalCounter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" or scope["path"] in OPEN or scope["path"].startswith(ASSETS):
            await self._app(scope, receive, send)
            return
        if scope["path"] in JOIN_PATHS:
            await self._answer_machine(scope, receive, send)
            return
        with ExitStack() as until_answered:
            await self._answer(scope, receive, send, until_answered)

    async def _answer_machine(self, scope: Scope, receive: Receive, send: Send) -> None:
        found = await _identify_issuer(Request(scope))
        if isinstance(found, Response):
            await found(scope, receive, send)
            return
        scope[ISSUER] = found
        with connections.trust_connection(scope, is_admin=False):
            await self._app(scope, receive, send)

    async def _answer(
        self, scope: Scope, receive: Receive, send: Send, until_answered: ExitStack
    ) -> None:
        request = Request(scope)
        needs = permissions.find_access_rule(scope["method"], scope["path"])
        try:
            found = await _identify(request)
            if isinstance(found, Principal):
                found = scope[PRINCIPAL] = replace(found, permission=needs.permission, facts={})
                until_answered.enter_context(
                    self._connections.admit(
                        found, request.app.state.control.user_limits.connections
                    )
                )
                scope[RESERVE] = until_answered.enter_context(self._memory.admit(found))
                until_answered.enter_context(threads.use_threads_of(found))
                refusals = self._refusals.count(found, needs.action)
                # So the last entry says that the limit was reached.
                if needs.action and refusals <= MAX_REFUSALS:
                    send = await _audit_request(request, found, needs, send)
                    until_answered.callback(self._count_refusal, scope, needs.action)
                if refusals >= MAX_REFUSALS:
                    raise refusal_limit_error(found)
                if not (needs.is_listed or found.may(needs.permission)):
                    raise errors.HttpError(404, "no_such_route", "Not Found")
                found.require()
        except (Unavailable, ForbiddenError, errors.HttpError) as error:
            # The application's handlers do not cover middleware.
            kind = next(
                kind
                for kind in (Unavailable, ForbiddenError, errors.HttpError)
                if isinstance(error, kind)
            )
            found = cast(Response, await request.app.exception_handlers[kind](request, error))
            found.headers.update(CLOSE)
        if isinstance(found, Response):
            await found(scope, receive, send)
        else:
            with (
                connections.trust_connection(scope, found.is_admin),
                _cancel_on_revocation(request, found),
            ):
                await self._app(scope, _recheck_after_body(request, found, receive), send)

    def _count_refusal(self, scope: Scope, action: str) -> None:
        """Count an audited request if it was refused, or if its client left before the answer."""
        if STATUS not in scope or 400 <= scope[STATUS] < 500:
            self._refusals.add(get_principal(scope), action)


async def _identify(request: Request) -> Principal | Response:
    """Return who sends the request, or the answer that refuses it. Raises Unavailable."""
    known = credentials.get_verifier(request)
    scheme, _, given = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        principal = await known.verify_token(request, given.strip(" \t").encode("latin-1"))
        if principal:
            return principal
    elif principal := await _find_session_user(request):
        if request.method in READS or sessions.is_same_origin(request.headers):
            return principal
        detail = "a session permits changes only from KeepStep's own pages; send the token instead"
        return errors.problem_response(403, "cross_origin", detail, headers=CLOSE)
    elif wants_page(request) and (request.method in READS or "origin" in request.headers):
        # Browsers send Origin with every form.
        if known.sessions.cookie in request.cookies:  # a forged cookie is a guess too
            await known.refuse(request, "")
        return _redirect_to_login(request)
    await known.refuse(request, "the token is unknown, revoked or expired" if scheme else "")
    what = "that token is unknown, revoked or expired" if scheme else "the request has no token"
    remedy = "run `keepstep login`, or send `Authorization: Bearer <token>`"
    detail = (
        f"{what}: {remedy}. Get one from an admin, or from the file `token` of the server's state "
        "folder"
    )
    return errors.problem_response(
        401, "not_authenticated", detail, headers={"WWW-Authenticate": "Bearer"}
    )


async def _identify_issuer(request: Request) -> Principal | Response:
    """Return the admin behind the request's join token, or the answer that refuses it."""
    try:
        gate = get_join_gate(request)
        gate.require_open(request.scope["scheme"])
        return await gate.find_issuer(
            request.headers.get("authorization", "").removeprefix("Bearer ")
        )
    except JoinTokenError as error:
        await credentials.get_verifier(request).refuse(request, str(error))
        return errors.problem_response(
            401,
            "not_authenticated",
            f"{error}; {GET_A_NEW_LINE}",
            headers={"WWW-Authenticate": "Bearer"},
        )
    except (RefusedError, Unavailable) as error:
        return cast(Response, await errors.HANDLERS[RefusedError](request, error))


async def _find_session_user(request: Request) -> Principal | None:
    """Return the user of the request's session.

    Raises Unavailable, but the first admin can still sign out from that error's page.
    """
    known = credentials.get_verifier(request)
    session = known.sessions.read(request)
    request.scope[sessions.CSRF] = session or ""
    return (
        await known.verify_ticket(request, session)
        if session and request.scope["path"] == LOGOUT
        else await known.verify_session(request)
    )


def _collect_audit_facts(
    request: Request, entry: AuditRecord, principal: Principal
) -> dict[str, str]:
    facts = principal.facts or {}
    code = request.scope.get(errors.CODE)
    return (
        facts
        if code is None
        else facts | {"detail": f"{facts.get('detail', entry.detail)}: {code}"}
    )


async def _audit_request(
    request: Request, principal: Principal, needs: permissions.AccessRule, send: Send
) -> Send:
    """Add the request's entry to the audit log.

    Return a ``send`` that adds the outcome before it answers. Raises Unavailable.
    """
    known, reason = (
        credentials.get_verifier(request),
        unquote(request.headers.get(REASON_HEADER, ""))[:500],
    )
    entry = AuditRecord(
        known.clock.now(),
        principal.user,
        needs.action,
        needs.target[:300],
        reason=reason,
        detail=f"{request.method} {request.scope['path'][:300]}",
        address=credentials.client_address(request),
        token=principal.token.id if principal.token else "",
    )
    try:
        entry_id = await _AUDIT.run(known.audit.add, entry)
    except Unavailable:
        if request.scope["path"] == LOGOUT:
            return send
        raise

    async def with_outcome(message: Message) -> None:
        if message["type"] == "http.response.start":
            request.scope[STATUS] = message["status"]
            try:
                await _AUDIT.run(
                    known.audit.finish,
                    entry_id,
                    message["status"],
                    _collect_audit_facts(request, entry, principal),
                )
            except Unavailable as error:
                log.warning(
                    "entry %d of the audit log lacks its outcome, %s: %s",
                    entry_id,
                    message["status"],
                    error,
                )
        await send(message)

    return with_outcome


def _recheck_after_body(request: Request, principal: Principal, receive: Receive) -> Receive:
    """Return a ``receive`` that identifies the user again at the end of the body.

    A client can delay that end for days.
    """

    async def receive_and_check() -> Message:
        message = await receive()
        is_last = message["type"] == "http.request" and not message.get("more_body")
        if is_last and await _identify(request) != principal:
            raise ForbiddenError(
                "your rights changed or ended during this request; send it again, or ask an admin"
            )
        return message

    return receive if request.method in READS else receive_and_check


@contextmanager
def _cancel_on_revocation(request: Request, principal: Principal) -> Iterator[None]:
    """Cancel a long answer, such as a followed log, if its token ends or its user's
    rights change.
    """
    answering = asyncio.current_task()
    if principal.token is None or request.method not in READS or answering is None:
        yield
        return

    async def watch(token_id: str) -> None:
        while True:
            await asyncio.sleep(RECHECK_S)
            with suppress(Unavailable):
                if (
                    await credentials.LOOKUPS.ask(
                        credentials.get_verifier(request).users.by_token_id, token_id
                    )
                    != principal
                ):
                    answering.cancel()

    watching = asyncio.create_task(watch(principal.token.id))
    try:
        yield
    finally:
        watching.cancel()


def _redirect_to_login(request: Request) -> Response:
    if request.method not in READS:
        return RedirectResponse(connections.LOGIN, 303, CLOSE)
    wanted = (request.scope["raw_path"] + b"?" + request.scope["query_string"]).removesuffix(b"?")
    return RedirectResponse(f"{connections.LOGIN}?{urlencode({'next': wanted})}", 303)
