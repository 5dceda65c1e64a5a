"""The log of a job on its page."""

from __future__ import annotations

import re
import threading

import pytest
from playwright.sync_api import expect

from orchestrator.use_cases import UseCases
from tests.api.awkward_texts import HOSTILE
from tests.api.conftest import TOKEN, Running
from tests.api.job_logs import Logs
from tests.api.pages.conftest import Visitor
from tests.browser import browser

# A headless browser never hides a tab on its own.
SET_HIDDEN = """value => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


def numbered(count: int) -> bytes:
    return b"".join(b"step=%d\n" % step for step in range(count))


@pytest.mark.slow
def test_the_last_lines_by_rank_and_by_text(server: Running, visitor: Visitor) -> None:
    logs = Logs(server, ranks=2)
    logs.write(numbered(3000))
    logs.write(f"\x1b[31m{HOSTILE}\n".encode(), rank=1)
    everything, one, found, hostile, missing = (
        visitor.get(f"/jobs/{logs.id}/logs", params=wanted).text
        for wanted in ({"rank": ""}, {"rank": 0}, {"search": "STEP=77"}, {"search": HOSTILE}, {"rank": 2})
    )
    assert re.findall(r"step=(\d+)", one) == [str(step) for step in range(2000, 3000)]
    assert "onerror" in everything
    assert not re.search(r"<img|\[31m", everything + hostile)
    assert "11 matching lines in all" in found
    assert "has ranks 0 to 1" in missing


def test_ranks_are_mixed_in_time_order(server: Running, visitor: Visitor) -> None:
    logs = Logs(server, ranks=2)
    for step, (rank, generation, at) in enumerate([(0, 0, 2), (1, 0, 3), (0, 0, 4), (0, 0, 1), (1, 0, 5), (1, 1, 1)]):
        logs.write(b"step=%d\n" % step, rank, generation, at=at)
    assert re.findall(r"step=(\d+)", visitor.get(f"/jobs/{logs.id}/logs").text) == list("012345")


def test_long_lines_keep_the_page_small(server: Running, visitor: Visitor) -> None:
    logs = Logs(server)
    logs.write((b"<" * 2000 + b"\n") * 100)
    answer = visitor.get(f"/jobs/{logs.id}/logs")
    assert len(answer.content) < 100_000
    assert "To reach older lines" in answer.text


def test_storage_that_hangs_is_named(server: Running, visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    logs, back = Logs(server), threading.Event()
    monkeypatch.setattr("api.pages.routes.log.WAIT_S", 0.5)
    monkeypatch.setattr(UseCases, "logs_of", lambda *_: back.wait(30))
    answer = visitor.get(f"/jobs/{logs.id}/logs")
    back.set()
    assert "storage: no answer within 0.5 s" in answer.text


@pytest.mark.exhaustive
def test_following_in_a_browser(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"first\n")
    with browser(server.address, TOKEN) as page:
        page.goto(f"/jobs/{logs.id}/logs")
        log = page.get_by_role("log")
        page.get_by_role("button", name="Follow").click()
        logs.write(numbered(5000) + f"{HOSTILE}\n10%\r20".encode())
        expect(log).to_contain_text("10%")
        logs.write(b"%\rdone\n")
        expect(log).to_contain_text(f"{HOSTILE} 0 done")
        assert len(log.inner_text().splitlines()) == 1000
        with page.expect_event("requestfailed", lambda request: request.resource_type == "eventsource"):
            page.evaluate(SET_HIDDEN, True)
        logs.write(b"while hidden\n")
        page.evaluate(SET_HIDDEN, False)
        expect(log).to_contain_text("while hidden")
        logs.end()
        expect(page.get_by_role("button", name="Follow", pressed=False)).to_be_visible()
        page.get_by_role("searchbox").fill("FIRST")
        page.keyboard.press("Enter")
        expect(log).to_contain_text("first")
        with page.expect_download() as download:
            page.get_by_role("link", name="Download").click()
        assert download.value.path().read_text() == logs.read()
