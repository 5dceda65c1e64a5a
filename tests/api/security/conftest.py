"""Users of a running server, each with an HTTP client."""

from collections.abc import Iterator
from contextlib import ExitStack

import httpx
import pytest

from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor


class Team:
    def __init__(self, server: Running, stack: ExitStack) -> None:
        self.server, self._stack = server, stack
        self.tokens: dict[str, str] = {}

    def add(self, name: str, role: str, *projects: str) -> httpx.Client:
        """Add a user, and return a client with their token whose paths are below the API's prefix."""
        answer = self.server.http.post("/api/v1/users", json={"name": name, "role": role, "projects": projects})
        self.tokens[name] = answer.raise_for_status().json()["token"]
        return self.client(self.tokens[name])

    def client(self, token: str) -> httpx.Client:
        headers = {"Authorization": f"Bearer {token}"}
        return self._stack.enter_context(
            httpx.Client(base_url=f"{self.server.address}/api/v1", headers=headers, trust_env=False, verify=False, timeout=30)
        )

    def browser(self, name: str | None = None) -> Visitor:
        visitor = self._stack.enter_context(Visitor(self.server.address))
        assert name is None or visitor.sign_in(self.tokens[name]).status_code == 303
        return visitor

    def audit(self, **filters: str) -> list[dict[str, object]]:
        """Oldest first."""
        return self.server.http.get("/api/v1/audit", params={"limit": 200, **filters}).raise_for_status().json()["items"][::-1]


@pytest.fixture
def team(server: Running, no_refusal_delay: None) -> Iterator[Team]:
    with ExitStack() as stack:
        yield Team(server, stack)
