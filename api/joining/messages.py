"""What a joining machine and the server say to each other, in two requests.

Only add fields, with defaults: a machine with another version must get far enough to learn that.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, Field

from orchestrator.jobs.spec.value_types import Visible

FACTS, JOIN = PATHS = ("/api/v1/join/facts", "/api/v1/join")
ShortText = Annotated[str, Field(max_length=255), Visible]


class ServerFacts(BaseModel):
    """What the server sends a joining machine for its checks.

    ``head``: Ray's host:port. ``ports``: random ones, at which that host listens for a while.
    ``time``: Unix seconds.
    """

    versions: dict[str, str]
    head: str
    ports: list[int]
    storage: str
    time: float


class JoinRequest(BaseModel):
    """A machine's request to join, after its own checks.

    ``ports``: where the machine listens at ``address``. ``failed_checks``: the names of those that
    it has run itself.
    """

    name: ShortText
    address: ShortText
    ports: list[Annotated[int, Field(ge=1024, le=65535)]] = Field(min_length=1, max_length=2)
    failed_checks: list[ShortText] = Field(max_length=20)


class JoinVerdict(BaseModel):
    """The server's answer to a ``JoinRequest``.

    ``problems``: those that the server has found. ``checks``: the name of the check behind each.
    ``ray_token``: None if a check has failed on either side.
    """

    problems: list[str]
    checks: list[str] = []
    ray_token: str | None = Field(repr=False)
