"""Serves TLS within the limits of ``connections``.

With uvicorn's own TLS, a connection counts only after its handshake. Clients that never finish one could take all file descriptors.
"""

from __future__ import annotations

import asyncio
import ssl
from asyncio.sslproto import SSLProtocol
from typing import Any

from api.server import connections

HANDSHAKE_BYTES = 4096  # per read
Handshakes = dict[asyncio.Future[None], asyncio.Transport]  # unfinished, oldest first


class TlsConnection(SSLProtocol):
    """Encrypts one ``Connection``. ``handshakes``: shared by all connections of a server. ``arguments``: from uvicorn."""

    def __init__(self, context: ssl.SSLContext, handshakes: Handshakes, **arguments: Any) -> None:
        loop = asyncio.get_running_loop()
        self._http = connections.Connection(**arguments)
        self._handshakes = handshakes
        self._handshake: asyncio.Future[None] = loop.create_future()
        self._handshake.add_done_callback(self._forget)
        super().__init__(loop, self._http, context, self._handshake, server_side=True)

    @property
    def max_size(self) -> int:  # type: ignore[override]
        """Bytes per read. ``Connection`` sets that on its transport, where TLS would ignore it."""
        return getattr(self._http.transport, "max_size", HANDSHAKE_BYTES)

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._http.below_tls = transport
        super().connection_made(transport)
        self._handshakes[self._handshake] = transport
        if len(self._handshakes) > connections.most() // 2:
            oldest = next(iter(self._handshakes))
            self._handshakes.pop(oldest).abort()

    def _forget(self, handshake: asyncio.Future[None]) -> None:
        handshake.exception()  # or asyncio would log each failed one
        self._handshakes.pop(handshake, None)
