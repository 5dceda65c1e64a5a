"""An HTTP client that uses the pages as a browser without the script does."""

import re
from collections.abc import Iterator

import httpx
import pytest

from api.pages.rendering import POLL
from tests.api.conftest import TOKEN, Running


class Visitor(httpx.Client):
    """Keeps cookies and follows no redirects."""

    def __init__(self, address: str) -> None:
        super().__init__(base_url=address, headers={"Origin": address, "Accept": "text/html"}, trust_env=False, verify=False, timeout=30)

    def sign_in(self, token: str = TOKEN, **fields: str) -> httpx.Response:
        return self.post("/login", data={"token": token, **fields})

    def submit(self, path: str, /, **fields: str) -> httpx.Response:
        """Post a form with the CSRF value of the page at ``path``."""
        return self.post(path, data={"csrf": re.findall(r'name="csrf" value="(\w+)"', self.get(path).text)[0], **fields})

    def poll(self, path: str) -> httpx.Response:
        return self.get(path, headers={POLL: "1"})


@pytest.fixture
def stranger(server: Running) -> Iterator[Visitor]:
    """A browser that has not signed in."""
    with Visitor(server.address) as client:
        yield client


@pytest.fixture
def visitor(server: Running) -> Iterator[Visitor]:
    """A browser that has signed in as the admin."""
    with Visitor(server.address) as client:
        assert client.sign_in().status_code == 303
        yield client
