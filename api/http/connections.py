"""Limits the time, memory and file descriptors that client connections can use.

uvicorn only closes connections that are idle after a response. It sets no limit for clients that
send no request, send it byte by byte, or read nothing. Invariants: the server never waits for a
client without a time limit; only idle connections and those without a token are closed to make
room; file descriptors always remain for the server's own work.

There is no limit per address, because behind a proxy all clients have the same one.

The head of a request is its first line and its headers. A request "has a token" once
``trust_connection`` has marked it as authenticated. Without one, its body is not read, except for
the small login form. In uvicorn's protocol, ``conn.their_state`` says what the client is sending,
and ``cycle`` is the current request with its response.
"""

from __future__ import annotations

import asyncio
import os
import re
import resource
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

import h11
import uvicorn
from starlette.types import ASGIApp, Scope
from uvicorn.protocols.http.h11_impl import H11Protocol

from api.http.errors import TITLES, problem_response

REQUEST_S = 20.0  # for a request without its body, from the connection or the last response on
LINGER_S = 5.0  # for a client that still sends after its response
UNREAD_S = 600  # for a client that reads nothing; someone may read a log in a pager for minutes
HEAD_BYTES = 64 * 1024  # of a request without its body
HEAD_PARTS = 200  # header lines and query parameters; each costs time before the token is checked
HEAD_END = re.compile(rb"\n\r?\n")
# Per read, without and with the token: a body in tiny chunks is slow to parse.
READ_BYTES = 1024
BODY_BYTES = 64 * 1024
# The only body that is read without the token.
LOGIN = "/login"
LOGIN_BYTES = 4096
MAX_CONNECTIONS = 1000
# New connections per event loop pass; with more, the first would be closed before their requests
# are read.
ACCEPTS_PER_PASS = 32
KERNEL_BACKLOG = 2048  # connections that wait in the kernel
TASK = "keepstep.task"  # key in the state of a request with the token: the task that answers it
IS_ADMIN = "keepstep.is_admin"  # key in the same state


def build_uvicorn_config(app: ASGIApp, **options: Any) -> uvicorn.Config:
    """Return the uvicorn settings for ``app``.

    Warnings are off, because any client could flood the log with them. WebSockets are off, because
    they would escape the limits of ``ClientConnection``.
    """
    options.setdefault("http", ClientConnection)
    # By default, uvicorn trusts the X-Forwarded headers of every local client, even of a job. So
    # read them only if the admin has named a proxy.
    has_proxy = bool(os.environ.get("FORWARDED_ALLOW_IPS"))
    return uvicorn.Config(
        app,
        ws="none",
        h11_max_incomplete_event_size=HEAD_BYTES,
        log_config=None,
        log_level="error",
        access_log=False,
        server_header=False,
        # asyncio accepts this many connections at a time. ``HttpServer`` raises the kernel's
        # backlog.
        backlog=ACCEPTS_PER_PASS,
        proxy_headers=has_proxy,
        **options,
    )


@contextmanager
def trust_connection(scope: Scope, is_admin: bool) -> Iterator[None]:
    """Mark the connection as authenticated while the block answers its request.

    ``ClientConnection`` then reads the body, and cancels the block if the client disconnects.
    """
    scope.setdefault("state", {}).update({TASK: asyncio.current_task(), IS_ADMIN: is_admin})
    with suppress(asyncio.CancelledError):  # uvicorn would log a failure
        yield


def is_small_login(scope: Scope) -> bool:
    """Return whether this is the login form, with an announced length of at most LOGIN_BYTES."""
    headers = dict(scope["headers"])
    return (
        scope["path"] == LOGIN
        and b"transfer-encoding" not in headers
        and int(headers.get(b"content-length", 0)) <= LOGIN_BYTES
    )


@cache
def connection_limit() -> int:
    """Return the connection limit: a third of the file descriptors.

    Uploads need a second one, and the server needs the rest.
    """
    return min(MAX_CONNECTIONS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 3)


class ClientConnection(H11Protocol):
    """uvicorn's HTTP protocol for one connection, with limits on what the client may use."""

    # The TCP transport; that of TLS stops working if it is closed twice.
    below_tls: asyncio.Transport | None = None
    _waiting_since = 0.0  # when the server began to wait for the current request
    _timeout_timer: asyncio.TimerHandle | None = None
    _head_parts = 0  # header lines and parameters of the current request so far
    _head_tail = b""  # the last bytes received, because the end of the head may span two reads

    @property
    def _tcp(self) -> asyncio.Transport:
        return self.below_tls or self.transport

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Set the limits of a new connection, and close old ones if there are too many."""
        super().connection_made(transport)
        # Read in small pieces until the client has shown a token.
        transport.max_size = READ_BYTES  # type: ignore[attr-defined]
        tcp_socket = transport.get_extra_info("socket")
        # Let the kernel drop a client that reads nothing of our response for that long.
        tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * UNREAD_S)
        # Without TCP_NODELAY, a small body waits 40 ms for an ACK.
        tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._restart_timeout(REQUEST_S)
        if len(self.connections) > connection_limit():
            self._close_oldest_connections()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        super().connection_lost(exc)
        # Cancel the task that answers the request, or abandoned work would delay other requests.
        if self._has_token() and self.cycle.disconnected:
            self.scope["state"][TASK].cancel()

    def data_received(self, data: bytes) -> None:
        """Parse the data, unless the head is too complex or the client may not send a body."""
        if self.conn.our_state is h11.MUST_CLOSE:  # after ``_refuse_head``, discard the rest
            return
        is_reading_head = self.conn.their_state is h11.IDLE
        if is_reading_head and self._exceeds_head_parts(data):
            self._refuse_head(
                f"the request has more than {HEAD_PARTS} header lines and query parameters; "
                "send fewer"
            )
            return
        # Discard the body of a request that has no token, so that it takes up no memory.
        if self._is_sending_unwanted_body():
            return
        super().data_received(data)
        # Parsing may have begun a new request or its body, so apply the limits again.
        self.transport.max_size = BODY_BYTES if self._has_token() else READ_BYTES  # type: ignore[attr-defined]
        if self._is_sending_unwanted_body():
            self.flow.pause_reading()

    def send_400_response(self, msg: str) -> None:
        """Refuse a request that uvicorn cannot parse."""
        is_error_in_head = self.conn.our_state is h11.IDLE
        if is_error_in_head:
            self._refuse_head(
                "the request is not valid HTTP, or its URL and headers are longer than "
                f"{HEAD_BYTES // 1024} KiB"
            )
            return
        # The body is broken, and the app already has the request. A second response, or a body in
        # reply to HEAD, would raise an error, with which anyone could flood the log.
        self.cycle.disconnected = not self.cycle.response_complete  # drops the app's response
        if self.conn.our_state is h11.SEND_RESPONSE and self.scope["method"] != "HEAD":
            super().send_400_response(msg)
        else:
            self.transport.close()

    def _refuse_head(self, detail: str) -> None:
        """Answer with 400, and close the connection once the client has had time to read that.

        Closing with unread data resets the connection, and the client may then lose the answer.
        """
        problem = problem_response(400, "refused", detail, headers={"Connection": "close"})
        head = h11.Response(status_code=400, headers=problem.raw_headers, reason=TITLES[400])
        for event in (head, h11.Data(data=bytes(problem.body)), h11.EndOfMessage()):
            self.transport.write(self.conn.send(event))
        self._restart_timeout(LINGER_S)

    def _is_sending_unwanted_body(self) -> bool:
        return self.conn.their_state is h11.SEND_BODY and not self._may_send_body()

    def _may_send_body(self) -> bool:
        return self._has_token() or is_small_login(self.scope)  # type: ignore[arg-type]

    def _exceeds_head_parts(self, data: bytes) -> bool:
        """Count the header lines and query parameters in ``data``. Return whether the request now
        has too many.
        """
        # Count only up to the empty line that ends the head. That line may have begun in the
        # previous read.
        received = self._head_tail + data
        head = HEAD_END.split(received, maxsplit=1)[0]
        uncounted = head[len(self._head_tail) :]
        self._head_parts += uncounted.count(b"\n") + uncounted.count(b"&")
        self._head_tail = received[-3:]
        return self._head_parts > HEAD_PARTS

    def _has_token(self) -> bool:
        """Return whether the current request has a valid token."""
        return self.scope is not None and TASK in self.scope.get("state", {})

    def _is_protected(self) -> bool:
        """Return whether this connection must not be closed to make room for new ones.

        It is protected while an authenticated request runs, which the user's own limit counts,
        and while a response to an admin is still being sent.
        """
        if not self._has_token():
            return False
        state = self.scope["state"]
        is_sending = self._tcp.get_write_buffer_size() > 0
        return not state[TASK].done() or (state[IS_ADMIN] and is_sending)

    def on_response_complete(self) -> None:
        """Start the time limit for the next request.

        A client that is still sending the answered request gets only a short time.
        """
        super().on_response_complete()
        has_sent_whole_request = self.conn.their_state in (h11.IDLE, h11.DONE)
        self._restart_timeout(REQUEST_S if has_sent_whole_request else LINGER_S)

    def give_way(self) -> None:
        """Drop this connection at once, to make room for another."""
        self.connections.discard(self)  # uvicorn would remove it only later
        self._tcp.abort()

    def _close_oldest_connections(self) -> None:
        """Close the oldest tenth of the idle and anonymous connections.

        Closing only one each time would be too slow in a flood.
        """
        closable = [
            connection
            for connection in self.connections
            if isinstance(connection, ClientConnection) and not connection._is_protected()
        ]
        closable.sort(key=lambda connection: connection._waiting_since)
        for connection in closable[: len(closable) // 10 + 1]:
            connection.give_way()

    def _restart_timeout(self, limit_s: float) -> None:
        """Give the client ``limit_s`` seconds to send its next request."""
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        self._waiting_since = self.loop.time()
        self._head_parts = 0
        self._head_tail = b""
        self._timeout_timer = self.loop.call_later(limit_s, self._close_unless_responding)

    def _close_unless_responding(self) -> None:
        if self.cycle is None or self.cycle.response_complete:
            self.transport.close()  # after sending what is buffered
