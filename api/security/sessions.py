"""Signs and verifies session cookies and login links.

Invariants: a session survives a restart of the server; a cookie does not reveal the token; changing
the token ends all sessions.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets

from fastapi.concurrency import run_in_threadpool
from itsdangerous import BadSignature, Signer
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.types import Scope

from orchestrator.accounts.principal import Principal
from orchestrator.clock import WallClock
from orchestrator.jobs.store.sql_store import SqlStore

SESSION_S = 7 * 24 * 3600
LINK_S = 5 * 60
CSRF = "keepstep.csrf"  # key in the scope of a request with a session


class TicketSigner:
    """Creates and verifies tickets: random ids with an expiry, signed for one ``purpose``.

    Session cookies and login links are such tickets.
    """

    def __init__(self, token: str, purpose: str, lifetime_s: int, clock: WallClock) -> None:
        self._signer = Signer(
            token, salt=purpose, key_derivation="hmac", digest_method=hashlib.sha256
        )
        self._lifetime_s = lifetime_s
        self._clock = clock

    def create(self, principal: Principal, current: str | None = None) -> str:
        """Return a ticket for the user, which stops working when the token of their login does.

        The ticket's id is 32 random hex digits, and then the id of that token. ``current``: the id
        of a ticket to renew. It is kept if it belongs to the same token.
        """
        token_id = principal.token.id if principal.token else ""
        if current and ticket_token_id(current) == token_id:
            ticket_id = current
        else:
            ticket_id = f"{secrets.token_hex(16)}{token_id}"
        # itsdangerous has timestamps too, but refuses those from a clock that was a second
        # ahead.
        expires_at = self._clock.now() + self._lifetime_s
        return self._signer.sign(f"{ticket_id}.{expires_at:.0f}").decode()

    def read_ticket_id(self, ticket: str) -> str | None:
        """Return the id of ``ticket``, or None if it is forged or has expired."""
        try:
            ticket_id, expires_at = self._signer.unsign(ticket).decode().split(".")
        except BadSignature:
            return None
        return ticket_id if self._clock.now() < int(expires_at) else None


class SessionManager(TicketSigner):
    """Tickets in a cookie. The id of a session is also its CSRF value."""

    def __init__(self, token: str, clock: WallClock, store: SqlStore) -> None:
        super().__init__(token, "session", SESSION_S, clock)
        self._store = store
        # Browsers share cookies between the ports of a host, so each server needs its own name.
        self.cookie = f"keepstep-{hmac.digest(token.encode(), b'cookie name', 'sha256').hex()[:8]}"

    def read(self, request: Request) -> str | None:
        """Return the id of the request's session, or None without a valid cookie.

        The session may have signed out.
        """
        return self.read_ticket_id(request.cookies.get(self.cookie, ""))

    async def read_active(self, request: Request) -> str | None:
        """Return the id of the request's session; None if it is invalid or has signed out.

        Raises Unavailable.
        """
        session = self.read(request)
        # Signing out marks the session's ticket as used.
        if session is None or await run_in_threadpool(self._store.accounts.is_ticket_used, session):
            return None
        return session

    async def use_link(self, link_id: str) -> bool:
        """Use up a login link. Return False if it was used before. Raises Unavailable."""
        return await run_in_threadpool(self._store.accounts.use_ticket, link_id, self._clock.now())

    async def revoke(self, request: Request) -> None:
        """End the request's session, for every copy of its cookie. Raises Unavailable."""
        session = self.read(request)
        if session:
            await run_in_threadpool(self._store.accounts.use_ticket, session, self._clock.now())


def ticket_token_id(ticket_id: str) -> str:
    """Return the id of the token behind a ticket; empty for the server's own."""
    return ticket_id[32:]  # it follows 32 random hex digits


def get_csrf_value(scope: Scope) -> str:
    """Return the CSRF value that forms must carry.

    It is empty with a bearer token, which browsers never send on their own.
    """
    return str(scope.get(CSRF, ""))


def is_same_origin(headers: Headers) -> bool:
    """Return whether the browser says that one of our own pages sent the request.

    SameSite would also admit other ports and subdomains.
    """
    if "sec-fetch-site" in headers:  # only sent over TLS and to loopback
        return headers["sec-fetch-site"] == "same-origin"
    if "origin" not in headers:
        return False
    _scheme, _, origin_host = headers["origin"].partition("://")
    return origin_host == headers.get("host")
