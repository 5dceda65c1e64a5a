"""The address at which an agent answers the ranks and agents of other nodes."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field

from keepstep.protocol.report import Identifier


@dataclass(frozen=True)
class PeerAddress:
    """The address of an agent's port. It accepts only callers that know ``token``."""

    host: Identifier
    port: int
    token: Identifier = field(repr=False)

    def connect(self) -> socket.socket:
        """Return a non-blocking socket that has begun to connect. Raises OSError."""
        connection = socket.socket(address_family(self.host))
        connection.setblocking(False)
        connection.connect_ex((self.host, self.port))
        return connection


def address_family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
