"""The Python client: submit jobs to a KeepStep server, watch them, and act on them.

Importing it is cheap, because servers and ranks import parts of it. ``Client`` is loaded on first
use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from keepstep.client.errors import (
    ApiError,
    BadInput,
    ClientError,
    DownloadDamaged,
    ServerDown,
    SettingsError,
    StillRunning,
)

if TYPE_CHECKING:
    from keepstep.client.client import Client
    from keepstep.client.transport import StreamEvent

__all__ = [
    "ApiError",
    "BadInput",
    "Client",
    "ClientError",
    "DownloadDamaged",
    "ServerDown",
    "SettingsError",
    "StillRunning",
    "StreamEvent",
]


def __getattr__(name: str) -> Any:
    if name in ("Client", "StreamEvent"):
        from keepstep.client import client

        return getattr(client, name)
    raise AttributeError(f"module 'keepstep.client' has no attribute {name!r}")
