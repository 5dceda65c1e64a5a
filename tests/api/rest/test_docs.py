"""/docs in a real browser, which has no token and reaches no other host."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import httpx
import pytest

from api.server.app import ABOUT
from tests.api.conftest import Running
from tests.api.curl_guide import OTHER_CALLS, ROOT, SETUP, THREE_CALLS

pytestmark = pytest.mark.slow

BROWSER = shutil.which("chromium")
OPTIONS = [
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update",
    "--disable-sync", "--enable-logging=stderr", "--virtual-time-budget=20000", "--dump-dom",
]  # fmt: skip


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


@pytest.mark.skipif(BROWSER is None, reason="no chromium on PATH")
def test_a_browser_shows_every_call(server: Running, tmp_path: Path) -> None:
    seen = tmp_path / "requests.json"
    own = [f"--user-data-dir={tmp_path / 'profile'}", f"--log-net-log={seen}", *["--no-sandbox"] * (os.geteuid() == 0)]
    shown = subprocess.run([str(BROWSER), *OPTIONS, *own, f"{server.address}/docs"], capture_output=True, text=True, timeout=120)
    for method in server.http.get("/openapi.json").json()["paths"].values():
        for call in method.values():
            assert call["summary"] in shown.stdout
    assert "Authorize</span>" in shown.stdout, "where people enter the token for the calls that they try"
    asked = [event.get("params", {}) for event in json.loads(seen.read_text())["events"]]
    urls = {found["url"] for found in asked if found.get("initiator") == server.address}  # the browser asks for things of its own too
    assert {url.removeprefix(server.address) for url in urls} == {"/docs/swagger-ui.css", "/docs/swagger-ui-bundle.js", "/openapi.json"}
    assert "Content Security Policy" not in shown.stderr
