"""Finds the user behind a token, a session or a login link, and records the attempts that fail.

Invariants: the server's own token is compared in constant time, and works without the database;
users' tokens are looked up for each request, so a revocation counts at once; a wrong token delays
only its sender.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
from collections import Counter
from contextlib import suppress
from typing import cast

from starlette.requests import Request

from api.http import threads
from api.security import sessions
from orchestrator.bootstrap import ControlPlane
from orchestrator.core.access.permissions import AuditRecord
from orchestrator.errors import Unavailable
from orchestrator.principal import Principal, first_admin
from orchestrator.services.accounts.users import SECRET

MINUTE_S = 60.0
# Addresses per line, addresses in memory.
NAMED = 5
KNOWN = 1000
OTHERS = "other addresses"


log = logging.getLogger(__name__)
REFUSE_S = 1.0  # delay of a refusal; limits 1000 connections to 1000 guesses a second
# Failed logins get entries of their own: this many per address, and in all, in each window.
WINDOW_S = 60.0
EACH = 5
MOST = 50
LOOKUPS = threads.RequestPool("tokens", 4, "database")
_FAILURES = threads.RequestPool("failed-logins", 1, "database")


class CredentialVerifier:
    """The server's token, and the sessions and login links that are signed with it."""

    def __init__(self, token: str, control: ControlPlane) -> None:
        self.sessions = sessions.SessionManager(token, control.clock, control.store)
        self.links = sessions.TicketSigner(token, "login link", sessions.LINK_S, control.clock)
        self.users = control.users
        self.audit = control.store.audit
        self.clock = control.clock
        self._expected = _digest(token.encode())
        self._refused = ThrottledLog(log, "refused a request without the right token")
        self._failures: Counter[str] = Counter()
        self._unrecorded = 0

    async def verify_token(self, request: Request, given: bytes) -> Principal | None:
        """Return the user of a token; None if it is invalid. Raises Unavailable."""
        if hmac.compare_digest(_digest(given), self._expected):
            return first_admin(client_address(request))
        secret = given.decode("latin-1")
        return await LOOKUPS.ask(self.users.by_secret, secret) if SECRET.fullmatch(secret) else None

    async def verify_ticket(self, request: Request, ticket_id: str) -> Principal | None:
        """Return the user of a session or a login link.

        None: the token that started it has ended. Raises Unavailable.
        """
        token_id = sessions.ticket_token_id(ticket_id)
        return (
            await LOOKUPS.ask(self.users.by_token_id, token_id)
            if token_id
            else first_admin(client_address(request))
        )

    async def verify_session(self, request: Request) -> Principal | None:
        session = await self.sessions.active(request)
        return None if session is None else await self.verify_ticket(request, session)

    async def record_login(self, request: Request, principal: Principal, how: str) -> None:
        """Add a login to the audit log. Raises Unavailable."""
        token_id = principal.token.id if principal.token else ""
        entry = AuditRecord(
            self.clock.now(),
            principal.user,
            "Login",
            detail=how,
            address=client_address(request),
            token=token_id,
            status=303,
        )
        await LOOKUPS.ask(self.audit.add, entry)

    async def refuse(self, request: Request, why: str) -> None:
        """Log a refused request and make its sender wait.

        ``why``: for the audit log; empty if the request had no credentials.
        """
        address = client_address(request)
        self._refused.add(address)
        await asyncio.gather(
            asyncio.sleep(REFUSE_S), *([self._record(address, why)] if why else [])
        )

    async def _record(self, address: str, why: str) -> None:
        """Anyone can fail to log in, so the entries are limited.

        One more says how many were left out.
        """
        if not self._failures:
            asyncio.get_running_loop().call_later(WINDOW_S, self._close_window)
        if self._failures[address] >= EACH or self._failures.total() >= MOST:
            self._unrecorded += 1
            return
        self._failures[address] += 1
        await self._add_failure(address, why)

    def _close_window(self) -> None:
        if self._unrecorded:
            text = (
                f"{self._unrecorded} more within a minute; the server's log names their addresses"
            )
            self._summary = asyncio.create_task(self._add_failure("", text))
        self._failures = Counter()
        self._unrecorded = 0

    async def _add_failure(self, address: str, why: str) -> None:
        with suppress(Unavailable):  # the server's log has it too
            await _FAILURES.ask(
                self.audit.add,
                AuditRecord(
                    self.clock.now(), "", "LoginFailed", detail=why, address=address, status=401
                ),
            )


def get_verifier(request: Request) -> CredentialVerifier:
    """Return the credentials of the server that answers ``request``."""
    return cast(CredentialVerifier, request.app.state.credentials)


def client_address(request: Request) -> str:
    return request.client.host[:45] if request.client else "unknown"  # a proxy may forward anything


def _digest(token: bytes) -> bytes:
    """Hash the token, because comparing in constant time needs equal lengths."""
    return hashlib.sha256(token).digest()


class ThrottledLog:
    """Limits a log line that any client can trigger, so that a flood displaces nothing else.

    Logs the first occurrence at once, and a summary of all others a minute later."""

    def __init__(self, log: logging.Logger, what: str) -> None:
        self._log = log
        self._what = what
        self._more: Counter[str] = Counter()
        self._summing_up: asyncio.TimerHandle | None = None

    def add(self, address: str) -> None:
        """Record one occurrence. Needs a running event loop."""
        address = address[:45]  # the maximum length of an address; a proxy may forward anything
        if self._summing_up is None:
            self._log.warning("%s: from %s", self._what, address)
            self._summing_up = asyncio.get_running_loop().call_later(MINUTE_S, self._sum_up)
        else:
            self._more[address if address in self._more or len(self._more) < KNOWN else OTHERS] += 1

    def _sum_up(self) -> None:
        self._summing_up = None
        if self._more:
            most = [f"{address} ({count})" for address, count in self._more.most_common(NAMED)]
            rest = [f"{len(self._more) - NAMED} more"] if len(self._more) > NAMED else []
            self._log.warning(
                "%s: %d more times within a minute, from %s",
                self._what,
                self._more.total(),
                ", ".join([*most, *rest]),
            )
            self._more.clear()
