"""The roles of a server process."""

from __future__ import annotations

from enum import StrEnum


class ServerRole(StrEnum):
    """Which parts of a server run in a process. Named after the command that starts it."""

    UP = "up"  # everything, including an embedded cluster by default
    API = "api"  # the REST API; needs a reconciler process
    RECONCILER = "reconciler"  # the control loop, and only the health endpoints
