"""Pages show times in the reader's zone, and events in time order."""

from __future__ import annotations

import re
from contextvars import copy_context

import pytest
from playwright.sync_api import expect

from api.pages.formats import DAY, when
from api.pages.time_zone import COOKIE, ZONE, parse_zone_cookie
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.pages.histories import trained
from tests.browser import browser


@pytest.mark.parametrize(
    ("cookie", "expected"),
    [("Asia/Tokyo:540", "08:00"), ("Old/Name:330", "04:30"), ("/etc/passwd:0", "Jan 1 23:00"), ("../x:1", "Jan 1 23:00")],
)
def test_today_is_the_readers_day(cookie: str, expected: str) -> None:
    request = copy_context()
    request.run(ZONE.set, parse_zone_cookie(cookie))
    assert request.run(when, DAY - 3600, DAY + 3600) == expected


def test_readers_in_two_zones_do_not_share_a_poll(server: Running, visitor: Visitor) -> None:
    job = trained(server)
    late = (JobEvent(job.id, 7200, "Recovering", "the effect"), JobEvent(job.id, 3600, "Failure", "the cause"))
    server.control.store.save_update(JobUpdate(job, None, late), server.control.lease.require())
    for cookie, day in (("UTC:0", "Jan 1, 1970"), ("America/Denver:-420", "Dec 31, 1969")):
        visitor.cookies.set(COOKIE, cookie)
        page = visitor.poll(f"/jobs/{job.id}/events").text
        assert (day in page, re.findall("The (cause|effect)", page)) == (True, ["effect", "cause"])


def test_the_job_list_shows_the_speed(server: Running, visitor: Visitor) -> None:
    trained(server)
    assert "3.6 s/step" in visitor.get("/jobs").text


@pytest.mark.exhaustive
def test_the_first_page_learns_the_browsers_zone(server: Running, visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    with browser(server.address) as page:
        page.context.add_cookies([{"name": name, "value": value, "url": server.address} for name, value in visitor.cookies.items()])
        page.goto("/jobs", wait_until="commit")
        expect(page.locator("#updated")).to_have_attribute("data-zone", re.compile(r"JST|UTC\+09"))
