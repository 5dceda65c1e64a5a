"""What all pages share: polls, dialogs, error pages, headers and static files."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from fastapi import APIRouter, Request, Response
from playwright.sync_api import Page, expect

from api.http import headers
from api.pages import app, rendering
from keepstep import Client
from orchestrator.errors import NotFoundError, Unavailable
from tests.api.conftest import TOKEN, Running
from tests.api.pages.conftest import Visitor
from tests.browser import browser, log_in

PATH = "/jobs/sample"
HOSTILE = '"><script>alert(1)</script>'
TEMPLATE = """{% extends "base.html" %}{% block title %}{{ rows }}{% endblock %}{% block main %}
<p id="summary" data-live>Rows: {{ rows }}</p>
<div id="list" data-live>
  {% for row in rows %}<details id="{{ row }}"><summary>Row {{ row }}</summary>Inside {{ row }}</details>{% endfor %}
  <pre class="log">{{ (rows ~ "\n") * 100 }}</pre><a data-dialog href="?limit=1">Ask</a>
</div>
<form class="confirm"><h2>Sure?</h2><button>Yes</button><a data-close autofocus href="/">No</a></form>{{ csrf }}
{% endblock %}"""


@dataclass
class Sample:
    """The data of an extra page at PATH."""

    rows: str = "ab"
    error: Exception | None = None


@pytest.fixture(autouse=True)
def sample(monkeypatch: pytest.MonkeyPatch) -> Sample:
    data, router = Sample(), APIRouter()

    @router.get(PATH)
    def show(request: Request, limit: int = 0) -> Response:
        if data.error:
            raise data.error
        return rendering.render_page(request, rendering.TEMPLATES.from_string(TEMPLATE), rows=data.rows)

    monkeypatch.setattr(app, "ROUTERS", (router, *app.ROUTERS))
    return data


@pytest.fixture
def tab(server: Running, tmp_path: Path) -> Iterator[Page]:
    """Signs in from a file, as `keepstep open` does."""
    (tmp_path / "open.html").write_text(f'<meta http-equiv="refresh" content="0; url={Client().login_link(PATH)}">')
    with browser(server.address) as page:
        page.goto((tmp_path / "open.html").as_uri(), wait_until="commit")
        page.wait_for_url(PATH)
        yield page


def test_errors_are_safe_pages(visitor: Visitor, stranger: Visitor, sample: Sample) -> None:
    assert HOSTILE not in stranger.get("/login", params={"next": f"/{HOSTILE}"}).text
    assert visitor.get("/api/v1/nothing").json()["code"] == "no_such_route"
    for path, sample.error, status, words in (
        ("/nothing", None, 404, "no page at this address"),
        (f"{PATH}?limit={HOSTILE}", None, 422, "limit"),
        (PATH, NotFoundError("job_not_found", f"no job `{HOSTILE}` {HOSTILE}"), 404, "alert(1)"),
        (PATH, Unavailable("the database is down"), 503, "tries again"),
        (PATH, KeyError(), 500, "its log has the cause"),
    ):
        answer = visitor.get(path)
        assert (answer.status_code, answer.headers["Content-Type"]) == (status, "text/html; charset=utf-8")
        assert words in answer.text
        assert HOSTILE not in answer.text
        assert "default-src 'none'" in answer.headers["Content-Security-Policy"]


def test_only_static_files_are_cached(visitor: Visitor, stranger: Visitor) -> None:
    for answer in (visitor.get(PATH), visitor.poll(PATH), visitor.get("/api/v1/jobs"), stranger.get("/")):
        assert {name: answer.headers[name] for name in headers.HEADERS} == headers.HEADERS
    urls = re.findall(r'"(/static/.*?)"', stranger.get("/login").text)
    assert urls
    for url in urls:
        packed, other_version = stranger.get(url), stranger.get(f"{url}0", headers={"Accept-Encoding": "identity"})
        assert "immutable" in packed.headers["Cache-Control"]
        assert (packed.headers["Content-Encoding"], other_version.headers["Cache-Control"]) == ("gzip", "no-store")
        assert packed.content == other_version.content
    assert stranger.get("/static/..%2Fapp.py").status_code == 404


@pytest.mark.exhaustive
def test_updates_do_not_disturb_the_reader(tab: Page, sample: Sample) -> None:
    tab.get_by_text("Row b").click()
    tab.evaluate("document.querySelector('pre').scrollTop = 200; getSelection().selectAllChildren(document.getElementById('summary'))")
    sample.rows = "cba"
    expect(tab.locator("summary")).to_have_text(["Row c", "Row b", "Row a"])
    expect(tab.get_by_text("Row b")).to_be_focused()
    expect(tab.get_by_text("Inside b")).to_be_visible()
    assert tab.evaluate("[document.querySelector('pre').scrollTop, String(getSelection())]") == [200, "Rows: ab"]
    tab.evaluate("getSelection().empty()")
    expect(tab.get_by_text("Rows: cba")).to_be_visible()

    tab.get_by_text("Ask").click()
    sample.rows = "d"
    expect(tab).to_have_title("d · KeepStep")
    expect(tab.get_by_role("dialog", name="Sure?").get_by_text("No")).to_be_focused()
    tab.keyboard.press("Enter")
    expect(tab.get_by_text("Ask")).to_be_focused()


@pytest.mark.exhaustive
def test_a_tab_recovers_from_outages_hiding_and_the_end_of_its_session(tab: Page, sample: Sample) -> None:
    tab.context.set_offline(True)
    expect(tab.get_by_role("alert")).to_contain_text("No answer")
    sample.error = Unavailable("database")
    tab.context.set_offline(False)
    expect(tab.get_by_role("alert")).to_contain_text("503")
    sample.error = None
    expect(tab.get_by_text("Trying again")).to_have_count(0)

    tab.evaluate("void Object.defineProperty(document, 'hidden', {value: true, configurable: true})")  # headless tabs are never hidden
    requests: list[str] = []
    tab.on("request", lambda request: requests.append(request.url))
    tab.wait_for_timeout(4500)
    assert not requests

    tab.context.clear_cookies()
    tab.evaluate("delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))")
    log_in(tab, TOKEN)
    expect(tab).to_have_url(PATH)
    tab.get_by_role("button", name="Sign out").click()
    expect(tab.get_by_role("button", name="Sign in")).to_be_visible()


@pytest.mark.exhaustive
def test_the_api_description_uses_the_session(server: Running, tab: Page) -> None:
    job = server.submit()
    tab.goto("/docs")
    tab.locator("[data-path$='/suspend']").click()
    tab.get_by_role("button", name="Try it out").click()
    tab.get_by_placeholder("ref").press_sequentially(job["id"])
    tab.keyboard.press("Tab")
    with tab.expect_response("**/suspend") as call:
        tab.get_by_role("button", name="Execute").click()
    assert call.value.ok
