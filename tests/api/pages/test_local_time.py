"""Pages show times in the reader's zone."""

import re
from contextvars import copy_context

import pytest
from playwright.sync_api import expect

from api.pages.formats import DAY, ZONE, parse_zone_cookie, when
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.browser import browser


@pytest.mark.parametrize(
    ("cookie", "expected"),
    [("Asia/Tokyo:540", "08:00"), ("Old/Name:330", "04:30"), ("/etc/passwd:0", "Jan 1 23:00"), ("../x:1", "Jan 1 23:00")],
)
def test_today_is_the_readers_day(cookie: str, expected: str) -> None:
    """The cookie is ZONE:OFFSET_MINUTES. The time is 23:00 UTC, seen two hours later."""
    request = copy_context()
    request.run(ZONE.set, parse_zone_cookie(cookie))
    assert request.run(when, DAY - 3600, DAY + 3600) == expected


@pytest.mark.exhaustive
def test_the_first_page_learns_the_browsers_zone(server: Running, visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    with browser(server.address) as page:
        page.context.add_cookies([{"name": name, "value": value, "url": server.address} for name, value in visitor.cookies.items()])
        page.goto("/jobs", wait_until="commit")
        expect(page.locator("#updated")).to_have_attribute("data-zone", re.compile(r"JST|UTC\+09"))
