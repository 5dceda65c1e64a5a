"""Signs session cookies and login links, and finds the user behind those or a token.

Invariants
- A session survives a restart of the server. Its cookie does not reveal the token, and changing the
  token ends all sessions.
- The server's own token is compared in constant time, and works without the database.
- Users' tokens are looked up for each request, so a revocation counts at once.
- A wrong token is recorded, and delays only its sender.
"""

import asyncio
import hashlib
import hmac
import logging
import secrets
from collections import Counter
from contextlib import suppress
from typing import cast

from fastapi.concurrency import run_in_threadpool
from itsdangerous import BadSignature, Signer
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.types import Scope

from orchestrator.accounts.model import FIRST_ADMIN, AuditRecord
from orchestrator.accounts.principal import Principal, first_admin
from orchestrator.accounts.service.users import SECRET
from orchestrator.bootstrap import ControlPlane
from orchestrator.clock import WallClock
from orchestrator.errors import Unavailable
from orchestrator.jobs.store.sql_store import SqlStore

log = logging.getLogger(__name__)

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


REFUSE_S = 1.0  # delay of a refusal, which slows down guessing
# Failed logins get entries of their own: this many per address, and in all, in each window.
WINDOW_S = 60.0
MAX_ENTRIES_PER_ADDRESS = 5
MAX_ENTRIES_PER_WINDOW = 50


class CredentialVerifier:
    """Checks tokens, sessions and login links. The server's own ``token`` signs the last two."""

    def __init__(self, token: str, control: ControlPlane) -> None:
        self.sessions = SessionManager(token, control.clock, control.store)
        self.links = TicketSigner(token, "login link", LINK_S, control.clock)
        self.users = control.services.users
        self.audit = control.store.audit
        self.clock = control.clock
        self._own_token_digest = _digest(token.encode())
        self._entries_by_address: Counter[str] = Counter()
        self._unrecorded = 0

    async def verify_token(self, request: Request, given: bytes) -> Principal | None:
        """Return the user of a token; None if it is invalid. Raises Unavailable."""
        if hmac.compare_digest(_digest(given), self._own_token_digest):
            return _admin_at(request)
        secret = given.decode("latin-1")
        if not SECRET.fullmatch(secret):  # it cannot be a user's token, so spare the database
            return None
        return await run_in_threadpool(self.users.by_secret, secret)

    async def verify_ticket(self, request: Request, ticket_id: str) -> Principal | None:
        """Return the user of a session or a login link.

        None: the token that started it has ended. Raises Unavailable.
        """
        token_id = ticket_token_id(ticket_id)
        if not token_id:  # the server's own token has started it
            return _admin_at(request)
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


def _admin_at(request: Request) -> Principal:
    """Several people may share the server's own token, so histories name their address too."""
    return first_admin(f"{FIRST_ADMIN} from {client_address(request)}")
