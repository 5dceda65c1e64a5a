"""Authenticates, authorizes and audits each request before it is processed.

A principal is the user who sends a request, with their rights. If a request changes something, its
access rule has an ``action``, which names it in the audit log. ``verifier.refuse`` records a
failed login and delays its answer, which slows down guessing.

Invariants
- Every path needs a token or a session, even an unknown path, except OPEN paths and ASSETS. No URL
  may carry a token.
- The paths of `keepstep join` need a join token, and no other path accepts one.
- A cookie permits changes only from our own pages.
- A change begins only after the audit log has its entry.
- A stream ends within seconds after its user has lost a right. A change needs its rights until its
  body has arrived.
"""

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import cast
from urllib.parse import unquote, urlencode

from fastapi.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from api.http import errors
from api.joining.gate import JoinTokenError, get_join_gate
from api.joining.protocol import GET_A_NEW_LINE
from api.joining.protocol import PATHS as JOIN_PATHS
from api.security import credentials, permissions
from keepstep.common.validation import REASON_HEADER
from orchestrator.accounts.model import AuditRecord
from orchestrator.accounts.principal import Principal
from orchestrator.errors import ForbiddenError, RefusedError, Unavailable

log = logging.getLogger(__name__)
LOGIN = "/login"
SINGLE_SIGN_ON = "/login/sso"
OPEN_PATHS = frozenset(
    {
        "/healthz",
        "/readyz",
        "/openapi.json",
        "/docs",
        LOGIN,
        SINGLE_SIGN_ON,
        f"{SINGLE_SIGN_ON}/callback",
    }
)
ASSETS = ("/docs/", "/static/")  # contain only stylesheets, scripts and icons
PAGES = re.compile(r"/$|/(jobs|curves|usage|nodes|projects|audit|submit|login|logout)(/|$)")
PRINCIPAL = "keepstep.principal"  # key in the scope of an authenticated request
# Key in the scope of a joining machine's request: the admin who has created its token.
ISSUER = "keepstep.issuer"
LOGOUT = "/logout"
READ_METHODS = ("GET", "HEAD")
# A browser's next request would wait behind the body that we do not read.
CLOSE_HEADERS = {"Connection": "close"}
RECHECK_S = 5.0
REFUSING_ERRORS = (Unavailable, ForbiddenError, errors.HttpError)


class _NotIdentifiedError(Exception):
    """The sender is unknown, and gets ``response``."""

    def __init__(self, response: Response) -> None:
        self.response = response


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

    For all other requests, it puts the principal into the scope.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._open_requests: Counter[str] = Counter()  # by user

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (
            scope["type"] == "lifespan"
            or scope["path"] in OPEN_PATHS
            or scope["path"].startswith(ASSETS)
        ):
            await self._app(scope, receive, send)
            return
        if scope["path"] in JOIN_PATHS:
            await self._answer_machine(scope, receive, send)
            return
        with ExitStack() as until_answered:
            await self._answer(scope, receive, send, until_answered)

    async def _answer_machine(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request of `keepstep join` to the application, if its join token is valid."""
        try:
            scope[ISSUER] = await _identify_issuer(Request(scope))
        except _NotIdentifiedError as error:
            await error.response(scope, receive, send)
            return
        await self._app(scope, receive, send)

    async def _answer(
        self, scope: Scope, receive: Receive, send: Send, until_answered: ExitStack
    ) -> None:
        """Identify the user, check limits and permission, and pass the request on or refuse it.

        ``until_answered``: the caller closes it after the response.
        """
        request = Request(scope)
        rule = permissions.find_access_rule(scope["method"], scope["path"])
        try:
            # Use cases check ``permission`` for each job that they touch, and add ``facts`` for the
            # audit log.
            principal = replace(await _identify(request), permission=rule.permission, facts={})
            scope[PRINCIPAL] = principal
            until_answered.enter_context(self._count_open_request(request, principal))
            if rule.action:
                send = await _audit_request(request, principal, rule, send)
            # A path without a rule needs an admin. For anyone else, it does not exist.
            if not rule.is_listed and not principal.may(rule.permission):
                raise errors.HttpError(404, "no_such_route", "Not Found")
            principal.require()  # raises ForbiddenError if the user lacks the permission
        except _NotIdentifiedError as error:
            await error.response(scope, receive, send)
            return
        except REFUSING_ERRORS as error:
            refusal = await _build_refusal(request, error)
            await refusal(scope, receive, send)
            return
        # The request is allowed, so its body may now be read. The user may lose their rights while
        # a long response or a slow body is under way, so both are watched.
        # A revocation cancels this task, and so does a shutdown. uvicorn would log a failure.
        with suppress(asyncio.CancelledError), _cancel_on_revocation(request, principal):
            await self._app(scope, _recheck_after_body(request, principal, receive), send)

    @contextmanager
    def _count_open_request(self, request: Request, principal: Principal) -> Iterator[None]:
        """Count a request until the block ends. Raises HttpError 429, but not for admins."""
        user = principal.user
        limit = request.app.state.control.user_limits.connections
        if self._open_requests[user] >= limit and not principal.is_admin:
            raise errors.HttpError(
                429,
                "too_many_connections",
                f"user {user} has {limit} open requests and streams, which is the limit; "
                "close some, or ask an admin to raise the setting user_connections",
            )
        self._open_requests[user] += 1
        try:
            yield
        finally:
            self._open_requests[user] -= 1


async def _build_refusal(request: Request, error: Exception) -> Response:
    """Call the application's handler for ``error``, which does not cover middleware by itself."""
    error_type = next(kind for kind in REFUSING_ERRORS if isinstance(error, kind))
    response = cast(Response, await request.app.exception_handlers[error_type](request, error))
    response.headers.update(CLOSE_HEADERS)
    return response


async def _identify(request: Request) -> Principal:
    """Return who sends the request. Raises _NotIdentifiedError, Unavailable.

    The sender shows a bearer token or a session cookie. A browser without a session is sent to the
    login form. Anyone else, and a wrong token, gets 401.
    """
    verifier = credentials.get_verifier(request)
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        principal = await verifier.verify_token(request, token.strip(" \t").encode("latin-1"))
        if principal:
            return principal
    elif principal := await _find_session_user(request):
        # Another site can make a browser send our cookie, so a change must come from our own pages.
        if request.method in READ_METHODS or credentials.is_same_origin(request.headers):
            return principal
        detail = "a session permits changes only from KeepStep's own pages; send the token instead"
        raise _NotIdentifiedError(
            errors.problem_response(403, "cross_origin", detail, headers=CLOSE_HEADERS)
        )
    elif wants_page(request) and (request.method in READ_METHODS or "origin" in request.headers):
        # It is a browser without a session. Browsers send Origin with every form.
        if verifier.sessions.cookie in request.cookies:  # a forged cookie is a guess too
            await verifier.refuse(request, "")
        raise _NotIdentifiedError(_redirect_to_login(request))
    await verifier.refuse(request, "the token is unknown, revoked or expired" if scheme else "")
    problem = "that token is unknown, revoked or expired" if scheme else "the request has no token"
    remedy = "run `keepstep user login`, or send `Authorization: Bearer <token>`"
    detail = (
        f"{problem}: {remedy}. Get one from an admin, or from the file `token` of the server's "
        "state folder"
    )
    raise _NotIdentifiedError(_ask_for_token(detail))


def _ask_for_token(detail: str) -> Response:
    headers = {"WWW-Authenticate": "Bearer"}
    return errors.problem_response(401, "not_authenticated", detail, headers=headers)


async def _identify_issuer(request: Request) -> Principal:
    """Return the admin behind the request's join token. Raises _NotIdentifiedError."""
    try:
        gate = get_join_gate(request)
        gate.require_open(request.scope["scheme"])
        return await gate.find_issuer(
            request.headers.get("authorization", "").removeprefix("Bearer ")
        )
    except JoinTokenError as error:
        await credentials.get_verifier(request).refuse(request, str(error))
        raise _NotIdentifiedError(_ask_for_token(f"{error}; {GET_A_NEW_LINE}")) from error
    except (RefusedError, Unavailable) as error:
        # The application's error handlers do not cover middleware. This one handles both errors.
        raise _NotIdentifiedError(await errors.HANDLERS[RefusedError](request, error)) from error


async def _find_session_user(request: Request) -> Principal | None:
    """Return the user of the request's session, and note the CSRF value that its forms need.

    Raises Unavailable if the database is down. The CSRF value is noted before that, so the admin
    with the server's own token can still sign out from the error page.
    """
    verifier = credentials.get_verifier(request)
    session = verifier.sessions.read(request)
    request.scope[credentials.CSRF] = session or ""
    if session and request.scope["path"] == LOGOUT:
        # To sign out, a valid signature suffices. Don't ask whether the session is still active.
        return await verifier.verify_ticket(request, session)
    return await verifier.verify_session(request)


def _collect_audit_facts(
    request: Request, entry: AuditRecord, principal: Principal
) -> dict[str, str]:
    """Return the fields that complete an audit entry after its request has run.

    These are the ``facts`` that the request's handler has added to the principal. If the request
    was refused, the error code is appended to the field "detail".
    """
    facts = principal.facts or {}
    refusal_code = request.scope.get(errors.REFUSAL_CODE_KEY)
    if refusal_code is None:
        return facts
    return facts | {"detail": f"{facts.get('detail', entry.detail)}: {refusal_code}"}


async def _audit_request(
    request: Request, principal: Principal, rule: permissions.AccessRule, send: Send
) -> Send:
    """Add the request's entry to the audit log, before anything changes. Raises Unavailable.

    Return a ``send`` that completes the entry with the response's status, just before the response
    begins.
    """
    verifier = credentials.get_verifier(request)
    reason = unquote(request.headers.get(REASON_HEADER, ""))[:500]
    entry = AuditRecord(
        verifier.clock.now(),
        principal.user,
        rule.action,
        rule.target[:300],
        reason=reason,
        detail=f"{request.method} {request.scope['path'][:300]}",
        address=credentials.client_address(request),
        token=principal.token.id if principal.token else "",
    )
    try:
        entry_id = await run_in_threadpool(verifier.audit.add, entry)
    except Unavailable:
        if request.scope["path"] == LOGOUT:  # signing out must work without the database
            return send
        raise

    async def send_with_outcome(message: Message) -> None:
        if message["type"] == "http.response.start":
            try:
                await run_in_threadpool(
                    verifier.audit.finish,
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

    return send_with_outcome


def _recheck_after_body(request: Request, principal: Principal, receive: Receive) -> Receive:
    """Return a ``receive`` that identifies the user again at the end of the body.

    A client can delay that end for days.
    """

    async def receive_and_check() -> Message:
        message = await receive()
        if message["type"] != "http.request" or message.get("more_body"):
            return message
        with suppress(_NotIdentifiedError):
            if await _identify(request) == principal:
                return message
        raise ForbiddenError(
            "your rights changed or ended during this request; send it again, or ask an admin"
        )

    return receive if request.method in READ_METHODS else receive_and_check


@contextmanager
def _cancel_on_revocation(request: Request, principal: Principal) -> Iterator[None]:
    """Cancel a long answer, such as a followed log, if its token ends or its user's
    rights change.
    """
    answer_task = asyncio.current_task()
    # ``principal.token`` is None for the server's own token, which cannot be revoked. Requests
    # that change something are checked by ``_recheck_after_body`` instead.
    if principal.token is None or request.method not in READ_METHODS or answer_task is None:
        yield
        return

    async def watch(token_id: str) -> None:
        while True:
            await asyncio.sleep(RECHECK_S)
            with suppress(Unavailable):
                users = credentials.get_verifier(request).users
                current = await run_in_threadpool(users.by_token_id, token_id)
                if current != principal:
                    answer_task.cancel()

    watch_task = asyncio.create_task(watch(principal.token.id))
    try:
        yield
    finally:
        watch_task.cancel()


def _redirect_to_login(request: Request) -> Response:
    """Send the browser to the login form. After a GET, it returns to this page from there."""
    if request.method not in READ_METHODS:
        return RedirectResponse(LOGIN, 303, CLOSE_HEADERS)
    next_path = (request.scope["raw_path"] + b"?" + request.scope["query_string"]).removesuffix(
        b"?"
    )
    return RedirectResponse(f"{LOGIN}?{urlencode({'next': next_path})}", 303)
