"""Pages and commands show which text comes from a job."""

from __future__ import annotations

import re

import pytest
from typer.testing import CliRunner

from keepstep.cli.main import app
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.orchestrator.database.placed_jobs import START, Placed, sheet
from workers.contract.messages import GroupEvent, GroupPhase


@pytest.mark.slow
def test_each_text_of_a_job_is_marked(server: Running, visitor: Visitor) -> None:
    job = Placed(server.control.store, fence=server.control.lease.fence)
    job.report(sheet(startup=1), phase=GroupPhase.PREPARING, message="FORGED", events=(GroupEvent(1, START, "StateChanged", "FORGED"),))
    shown = [re.sub("<[^>]*>", "", visitor.get(path).text) for path in ("/jobs", f"/jobs/{job.id}", f"/jobs/{job.id}/events")]
    shown += [CliRunner().invoke(app, [command, job.id]).output for command in ("get", "events")]
    for text in shown:
        assert text.count("FORGED") == text.count("[job] FORGED") + text.count("&#34;FORGED&#34;") > 0
        assert "[job] starting attempt" not in text.lower()
