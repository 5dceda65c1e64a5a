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

from fastapi.concurrency import run_in_threadpool
from starlette.requests import Request

from api.security import sessions
from orchestrator.accounts.model.permissions import AuditRecord
from orchestrator.accounts.principal import Principal, first_admin
from orchestrator.accounts.service.users import SECRET
from orchestrator.bootstrap import ControlPlane
from orchestrator.errors import Unavailable

log = logging.getLogger(__name__)
REFUSE_S = 1.0  # delay of a refusal, which slows down guessing
# Failed logins get entries of their own: this many per address, and in all, in each window.
WINDOW_S = 60.0
MAX_ENTRIES_PER_ADDRESS = 5
MAX_ENTRIES_PER_WINDOW = 50


class CredentialVerifier:
    """Checks tokens, sessions and login links. The server's own ``token`` signs the last two."""

    def __init__(self, token: str, control: ControlPlane) -> None:
        self.sessions = sessions.SessionManager(token, control.clock, control.store)
        self.links = sessions.TicketSigner(token, "login link", sessions.LINK_S, control.clock)
        self.users = control.services.users
        self.audit = control.store.audit
        self.clock = control.clock
        self._own_token_digest = _digest(token.encode())
        self._entries_by_address: Counter[str] = Counter()
        self._unrecorded = 0

    async def verify_token(self, request: Request, given: bytes) -> Principal | None:
        """Return the user of a token; None if it is invalid. Raises Unavailable."""
        if hmac.compare_digest(_digest(given), self._own_token_digest):
            return first_admin(client_address(request))
        secret = given.decode("latin-1")
        if not SECRET.fullmatch(secret):  # it cannot be a user's token, so spare the database
            return None
        return await run_in_threadpool(self.users.by_secret, secret)

    async def verify_ticket(self, request: Request, ticket_id: str) -> Principal | None:
        """Return the user of a session or a login link.

        None: the token that started it has ended. Raises Unavailable.
        """
        token_id = sessions.ticket_token_id(ticket_id)
        if not token_id:  # the server's own token has started it
            return first_admin(client_address(request))
        return await run_in_threadpool(self.users.by_token_id, token_id)

    async def verify_session(self, request: Request) -> Principal | None:
        session = await self.sessions.read_active(request)
        return None if session is None else await self.verify_ticket(request, session)

    async def record_login(self, request: Request, principal: Principal, how: str) -> None:
        """Add a login to the audit log. Raises Unavailable.

        ``how`` names the login method. The status is 303, because a redirect answers a login.
        """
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
        await run_in_threadpool(self.audit.add, entry)

    async def refuse(self, request: Request, why: str) -> None:
        """Make the sender of a refused request wait, and record ``why`` unless it is empty."""
        if why:
            await self._record_failure(client_address(request), why)
        await asyncio.sleep(REFUSE_S)

    async def _record_failure(self, address: str, why: str) -> None:
        """Record a failed login, unless there were too many within WINDOW_S. Anyone can fail."""
        if not self._entries_by_address:  # the first failure starts a window
            asyncio.get_running_loop().call_later(WINDOW_S, self._close_window)
        if (
            self._entries_by_address[address] >= MAX_ENTRIES_PER_ADDRESS
            or self._entries_by_address.total() >= MAX_ENTRIES_PER_WINDOW
        ):
            self._unrecorded += 1
            return
        self._entries_by_address[address] += 1
        await self._add_failure_entry(address, why)

    def _close_window(self) -> None:
        """Audit how many failed logins got no entry of their own, and reset the counts."""
        if self._unrecorded:
            text = f"{self._unrecorded} more within a minute"
            # Keep a reference, or the task could be garbage collected before it ends.
            self._summary = asyncio.create_task(self._add_failure_entry("", text))
        self._entries_by_address = Counter()
        self._unrecorded = 0

    async def _add_failure_entry(self, address: str, why: str) -> None:
        log.warning("refused a login from %s: %s", address or "any address", why)
        with suppress(Unavailable):
            await run_in_threadpool(
                self.audit.add,
                AuditRecord(
                    self.clock.now(), "", "LoginFailed", detail=why, address=address, status=401
                ),
            )


def get_verifier(request: Request) -> CredentialVerifier:
    """Return the verifier of the server that answers ``request``."""
    return cast(CredentialVerifier, request.app.state.credentials)


def client_address(request: Request) -> str:
    return request.client.host[:45] if request.client else "unknown"  # a proxy may forward anything


def _digest(token: bytes) -> bytes:
    """Hash the token, because comparing in constant time needs equal lengths."""
    return hashlib.sha256(token).digest()
