"""Every view of a job shows its protection."""

from keepstep.client import Client
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.pages.histories import store_trained_job
from tests.api.pages.page_text import missing_parts, page_text
from workers.contract.protection import ProtectionState

UNSAVED = ProtectionState(ProtectionReport(ProtectionLevel.NONE, "The <trainer> saves nothing", "Let it save"))


def test_a_job_without_protection_says_that_a_failure_costs_all_steps(server: Running) -> None:
    job = Client().get(store_trained_job(server, ranks=1, protection=UNSAVED).id)
    assert (job["protection"], job["rank_loss"]["steps"], job["rank_loss"]["source"]) == ("none", job["step"], "none")
    assert f"starts over and repeats {job['step']:,} steps" in job["protection_cost"]


def test_a_followed_log_does_not_warn_a_job_with_snapshots(server: Running) -> None:
    protection = ProtectionState(ProtectionReport(ProtectionLevel.SNAPSHOTS, "The script calls run.restore", ""))
    job = store_trained_job(server, ranks=1, state=JobState.SUCCEEDED, ended_at=server.control.clock.now(), protection=protection).id
    followed = keepstep("logs", "-f", job)
    assert followed.returncode == 0
    assert "protection" not in followed.stderr


def test_an_ended_job_still_shows_its_protection(server: Running) -> None:
    job = store_trained_job(server, ranks=1, state=JobState.SUCCEEDED, ended_at=server.control.clock.now(), protection=UNSAVED).id
    for text in (keepstep("get", job).stdout, keepstep("logs", "-f", job).stderr, page_text(server, job)):
        assert not missing_parts(text, "none. After a failure, the training starts over", "The <trainer> saves nothing. Let it save")
