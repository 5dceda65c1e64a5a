"""The top of a job's page says what failed, where, what that cost, and whether the resume matched."""

from typing import Any

import pytest
from playwright.sync_api import expect

from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Job
from tests.api.conftest import TOKEN, Running
from tests.api.pages.histories import incident, store_trained_job
from tests.api.pages.page_text import missing_parts, page_text
from tests.browser import NARROW, WIDE, browser

PHONE_HEIGHT = 720


def store_recovered_job(server: Running, **changes: Any) -> Job:
    job = store_trained_job(server)
    newest = incident(server.control.clock.now() - 120, job_id=job.id, attempt=2, generation=3, **changes)
    server.control.store.save_update(JobUpdate(job, None, incidents=(newest,)), server.control.lease.require())
    return job


@pytest.mark.parametrize(
    ("verification", "words"),
    [
        (Verification.EXACT, "The resume matched, bit for bit."),
        (Verification.CLOSE, "The resume matched within rounding."),
        (Verification.DIFFERS, "The resume did not match."),
        (Verification.UNVERIFIED, "KeepStep could not check the resume."),
    ],
)
def test_each_tab_has_the_cost_and_the_verdict_of_the_newest_incident(server: Running, verification: Verification, words: str) -> None:
    job = store_recovered_job(server, verification=verification)

    assert not missing_parts(page_text(server, f"{job.id}/spec"), "Rank 1 hung", "Back after 36 s, with 3 steps to repeat.", words)


@pytest.mark.exhaustive
@pytest.mark.parametrize("width", [NARROW, WIDE])
def test_the_story_needs_no_scrolling(server: Running, width: int) -> None:
    job = store_recovered_job(server, verification=Verification.EXACT)
    with browser(server.address, TOKEN) as page:
        page.set_viewport_size({"width": width, "height": PHONE_HEIGHT})
        page.goto(f"/jobs/{job.id}")

        expect(page.locator("#story")).to_be_in_viewport(ratio=1)
