"""The connection that all methods of the client share."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

from typing_extensions import Self

from keepstep.client.discovery import ServerAddress, find_server
from keepstep.client.errors import BadInput
from keepstep.client.transport import HttpTransport

PAGE = 200  # items of a list that are asked for at once


class BaseClient:
    """Finds the server, and connects at the first call.

    ``reason`` goes into the audit log with each change that you make.
    """

    def __init__(
        self,
        address: str | None = None,
        token: str | None = None,
        *,
        state_dir: Path | str | None = None,
        reason: str = "",
    ) -> None:
        self._lookup_arguments = state_dir, address, token
        self._reason = reason
        self._connected_to: ServerAddress | None = None
        self._transport: HttpTransport | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Another call opens a new one."""
        if self._transport is not None:
            self._transport.close()
            self._transport = None

    @property
    def address(self) -> str:
        """URL of the server."""
        return self._server.address

    @property
    def _server(self) -> HttpTransport:
        """The connection to the server.

        Each call looks the server up again, because after a restart it may listen at another port.
        """
        server = find_server(*self._lookup_arguments)
        if self._transport is None or server != self._connected_to:
            self.close()
            self._transport = HttpTransport(*server, reason=self._reason)
            self._connected_to = server
        return self._transport


def resource_path(kind: str, name: str) -> str:
    """Return the path of a named object.

    Raises BadInput for a name that would lead to another route.
    """
    if name in ("", ".", "..") or "/" in name:
        raise BadInput(
            f"{name!r} is not a valid name; use lowercase letters, digits and . _ -", field="name"
        )
    return f"/{kind}/{quote(name, safe='')}"
