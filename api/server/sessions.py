"""Signs and verifies session cookies and login links.

Invariants: the server stores no session, so every replica with the same token accepts it; a cookie does not reveal the token; changing
the token ends all sessions.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets

from itsdangerous import BadSignature, Signer
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.types import Scope

from orchestrator.ports import Clock

SESSION_S = 7 * 24 * 3600
LINK_S = 5 * 60
CSRF = "keepstep.csrf"  # key in the scope of a request with a session


class Tickets:
    """Random ids with an expiry, signed for one ``purpose``."""

    def __init__(self, token: str, purpose: str, lifetime_s: int, clock: Clock) -> None:
        self._signer = Signer(token, salt=purpose, key_derivation="hmac", digest_method=hashlib.sha256)
        self._lifetime_s, self._clock = lifetime_s, clock

    def create(self, ticket_id: str | None = None) -> str:
        """Return a new ticket, or renew the one with ``ticket_id``."""
        # itsdangerous has timestamps too, but refuses those of a replica whose clock is a second ahead.
        return self._signer.sign(f"{ticket_id or secrets.token_hex(16)}.{self._clock.now() + self._lifetime_s:.0f}").decode()

    def id_of(self, ticket: str) -> str | None:
        """Return the id of ``ticket``, or None if it is forged or has expired."""
        try:
            name, expiry = self._signer.unsign(ticket).decode().split(".")
        except BadSignature:
            return None
        return name if self._clock.now() < int(expiry) else None


class Sessions(Tickets):
    """Tickets in a cookie. The id of a session is also its CSRF value."""

    def __init__(self, token: str, clock: Clock) -> None:
        super().__init__(token, "session", SESSION_S, clock)
        # Browsers share cookies between the ports of a host, so each server needs its own name.
        self.cookie = f"keepstep-{hmac.digest(token.encode(), b'cookie name', 'sha256').hex()[:8]}"

    def read(self, request: Request) -> str | None:
        """Return the id of the request's session, or None without a valid one."""
        return self.id_of(request.cookies.get(self.cookie, ""))


def csrf_of(scope: Scope) -> str:
    """Return the CSRF value that forms must carry. It is empty with a bearer token, which browsers never send on their own."""
    return str(scope.get(CSRF, ""))


def same_origin(headers: Headers) -> bool:
    """Return whether the browser says that one of our own pages sent the request. SameSite would also admit other ports and subdomains."""
    if "sec-fetch-site" in headers:  # only sent over TLS and to loopback
        return headers["sec-fetch-site"] == "same-origin"
    return "origin" in headers and headers["origin"].partition("://")[2] == headers.get("host")
