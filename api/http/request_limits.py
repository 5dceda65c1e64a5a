"""Limits each user's open connections, memory and refused changes.

Admins are exempt. Each server process counts on its own.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fastapi import Request

from api.http import connections
from api.http.errors import HttpError
from orchestrator.errors import Unavailable
from orchestrator.principal import Principal

# Of all connections; the rest is for health checks, admins, and requests whose token is not checked
# yet.
USERS_SHARE = 0.75
MAX_REFUSALS = 100  # of one user and action in each window
WINDOW_S = 60.0
USER_MEMORY = 256 << 20  # bytes; twice the largest body
RESERVE_MEMORY_KEY = "keepstep.reserve"  # key in a request's scope


class ConnectionLimiter:
    """Limits how many requests and streams each user has open.

    Idle connections do not count, because they are closed to make room for new ones.
    """

    def __init__(self) -> None:
        self._open_by_user: Counter[str] = Counter()

    @contextmanager
    def admit(self, principal: Principal, limit: int) -> Iterator[None]:
        """Count a connection until the block ends.

        Raises HttpError 429, or Unavailable if the server is nearly full.
        """
        if principal.is_admin:
            yield
            return
        user = principal.user
        if self._open_by_user[user] >= limit:
            remedy = "close some, or ask an admin to raise the setting user_connections"
            raise HttpError(
                429,
                "too_many_connections",
                f"user {user} has {limit} open requests and streams, which is the limit; {remedy}",
            )
        # Users together get only a share of the connections. The rest is for admins and health
        # checks.
        free_connections = (
            int(connections.connection_limit() * USERS_SHARE) - self._open_by_user.total()
        )
        # A user may hold only as many as are still free, so the last ones go to light users.
        if self._open_by_user[user] >= free_connections:
            raise Unavailable(
                "server: it has too many open requests and streams, "
                f"and {self._open_by_user[user]} of them are yours"
            )
        self._open_by_user[user] += 1
        try:
            yield
        finally:
            self._open_by_user[user] -= 1


class MemoryLimiter:
    """Counts the bytes that a user's requests hold while they wait for the client.

    Thread pools limit the rest.
    """

    def __init__(self) -> None:
        self._bytes_by_user: Counter[str] = Counter()

    @contextmanager
    def admit(self, principal: Principal) -> Iterator[Callable[[int], None]]:
        """Yield a function that reserves bytes until the block ends."""
        user = principal.user
        reserved = 0

        def reserve(size: int) -> None:
            nonlocal reserved
            if self._bytes_by_user[user] + size > USER_MEMORY and not principal.is_admin:
                problem = (
                    f"the open uploads and downloads of user {user} may hold {USER_MEMORY >> 20} "
                    "MiB of its memory"
                )
                raise Unavailable(f"server: {problem}; run fewer at once")
            self._bytes_by_user[user] += size
            reserved += size

        try:
            yield reserve
        finally:
            self._bytes_by_user[user] -= reserved


def reserve_memory(request: Request, size: int) -> None:
    """Count ``size`` bytes for the user until the request is answered.

    Call it in the event loop. Raises Unavailable.
    """
    if RESERVE_MEMORY_KEY in request.scope:  # the login has no user
        request.scope[RESERVE_MEMORY_KEY](size)


class RefusalCounter:
    """Counts each user's refused changes, because each one adds an entry to the audit log.

    Actions count separately, so a user whose submits are refused can still cancel jobs.
    """

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()

    def count(self, principal: Principal, action: str) -> int:
        return self._counts[principal.user, action]

    def add(self, principal: Principal, action: str) -> None:
        if principal.is_admin:
            return
        if not self._counts:  # the first refusal starts a window, and all counts end with it
            asyncio.get_running_loop().call_later(WINDOW_S, self._counts.clear)
        self._counts[principal.user, action] += 1


def refusal_limit_error(principal: Principal) -> HttpError:
    problem = (
        f"{MAX_REFUSALS} such requests of user {principal.user} were refused within {WINDOW_S:g} "
        "s, which is the limit"
    )
    return HttpError(
        429,
        "too_many_refusals",
        f"{problem}; correct their errors, and try again in {WINDOW_S:g} s",
    )
