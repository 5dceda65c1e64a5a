"""Runs jobs in an existing Ray cluster that KeepStep does not manage."""

import socket
from collections.abc import Mapping
from types import MappingProxyType

from orchestrator.errors import Unavailable

CONNECT_TIMEOUT_S = 2.0


def split_address(address: str) -> tuple[str, int]:
    """Return the host and the port of host:port. Raises ValueError."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def check_reachable(address: str) -> None:
    """Check that something accepts connections at ``address``.

    Ray itself would try for a minute, uninterruptibly. Raises Unavailable.
    """
    try:
        socket.create_connection(split_address(address), timeout=CONNECT_TIMEOUT_S).close()
    except (OSError, ValueError) as error:  # ValueError: no port in the address
        raise Unavailable(f"ray: cannot connect to {address}: {error}") from error


class ExistingCluster:
    """A Ray cluster that KeepStep does not manage.

    Implements connection.ClusterProvider; ``address`` is host:port.
    """

    here: Mapping[str, str] = MappingProxyType({})

    def __init__(self, address: str) -> None:
        self._address = address

    def open(self) -> tuple[str, dict[str, str]]:
        check_reachable(self._address)
        return self._address, {}

    def gone(self) -> str | None:
        """Return a sentence that proves that the cluster has ended, or None without proof."""
        try:
            check_reachable(self._address)
        except Unavailable as error:
            # A refused connection proves that Ray has ended. A timeout may only mean that the
            # network is down.
            return (
                f"{self._address} refuses connections"
                if isinstance(error.__cause__, ConnectionRefusedError)
                else None
            )
        return None
