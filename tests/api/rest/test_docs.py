"""/docs needs no token and no other host, and has the calls of the guide."""

import re

import httpx
import pytest

from api.server.app import ABOUT
from tests.api.conftest import Running
from tests.api.curl_guide import OTHER_CALLS, ROOT, SETUP, THREE_CALLS

pytestmark = pytest.mark.slow


def test_the_page_names_no_other_host(server: Running) -> None:
    page = httpx.get(f"{server.address}/docs", trust_env=False)
    assert page.status_code == 200
    for loaded in re.findall(r'(?:src|href|url)[=:] ?"([^"]+)"', page.text):
        assert loaded.startswith("data:") or httpx.get(f"{server.address}/{loaded}", trust_env=False).status_code == 200, loaded
    assert "://" not in page.text
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert "://" not in page.headers["Content-Security-Policy"]


def test_the_page_opens_with_the_calls_of_the_guide() -> None:
    assert re.findall(r"```\n(.*?)\n```", ABOUT, re.DOTALL) == [SETUP, THREE_CALLS]


def test_the_readme_has_the_calls_of_the_guide() -> None:
    readme = (ROOT / "README.md").read_text()
    assert SETUP in readme
    assert THREE_CALLS in readme
    calls = {line for line in readme.splitlines() if line.startswith("curl ")}
    assert calls <= {*THREE_CALLS.splitlines(), *OTHER_CALLS}
