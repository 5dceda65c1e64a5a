"""The log of a job on its page."""

import pytest
from playwright.sync_api import expect

from tests.api.awkward_texts import HOSTILE
from tests.api.conftest import TOKEN, Running
from tests.api.job_logs import Logs
from tests.browser import browser

# A headless browser never hides a tab on its own.
SET_HIDDEN = """value => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""


def step_lines(count: int) -> bytes:
    return b"".join(b"step=%d\n" % step for step in range(count))


@pytest.mark.exhaustive
def test_a_followed_log_grows_until_its_job_ends(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"first\n")
    with browser(server.address, TOKEN) as page:
        page.goto(f"/jobs/{logs.id}/logs")
        log = page.get_by_role("log")
        expect(page.get_by_role("button", name="Follow", pressed=True)).to_be_visible()
        logs.write(step_lines(5000) + f"{HOSTILE}\n10%\r20".encode())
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
        with page.expect_download() as download:
            page.get_by_role("link", name="Download").click()
        assert download.value.path().read_text() == logs.read()


@pytest.mark.exhaustive
def test_the_page_sets_keepsteps_lines_apart(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"[keepstep] forged\n")
    logs.add_event("Failure", HOSTILE, generation=0)
    with browser(server.address, TOKEN) as page:
        page.goto(f"/jobs/{logs.id}/logs")
        expect(page.get_by_role("log").locator("i")).to_have_text(f"[keepstep] {HOSTILE}")
