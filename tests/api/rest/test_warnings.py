"""Warnings about a wrong resume stay visible in every view of a job."""

import json

import pytest
from sqlalchemy import update

from keepstep.client import Client
from keepstep.protocol.verification import Verification
from orchestrator.database.engine import write_transaction
from orchestrator.database.tables import INCIDENTS
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.pages.histories import store_events, store_trained_job
from tests.api.pages.page_text import missing_parts, page_text

WARNING = "A restart loses <ema>. Pass it to `run.restore`"


def store_succeeded_job(server: Running, *events: tuple[str, str, int]) -> Job:
    """Save a job with incidents in generations 1 and 2, and with events given as (reason, message, generation)."""
    now = server.control.clock.now()
    job = store_trained_job(server, ranks=1, state=JobState.SUCCEEDED, reason="Completed", message="done", ended_at=now)
    return store_events(server, job, *events)


@pytest.mark.slow
def test_a_warning_stays_after_the_job_has_succeeded(server: Running) -> None:
    later = [("Notice", f"step {step}", 2) for step in range(9)]
    job, other = (
        store_succeeded_job(server, ("StateNotSaved", WARNING, 0), ("StateNotSaved", WARNING, 2), *later).id,
        store_succeeded_job(server, *later).id,
    )
    listed = {each["id"]: [warning["message"] for warning in each["warnings"]] for each in Client().list()}
    assert listed == {job: [WARNING], other: []}
    assert f"StateNotSaved: {WARNING}" in keepstep("get", job).stdout
    for command in (("wait",), ("logs", "-f")):
        done = keepstep(*command, job)
        assert (done.returncode, done.stderr.splitlines()[-1]) == (0, f"warning: StateNotSaved: {WARNING}")
        assert "warning" not in keepstep(*command, other).stderr
    for command in (("get",), ("wait",), ("logs", "-f")):
        assert json.loads(keepstep(*command, "--json", job).stdout.splitlines()[-1])["warnings"][0]["message"] == WARNING
    assert not missing_parts(page_text(server, job), "1 warning about this job", "A restart loses <ema>. Pass it to run.restore.")
    assert "warning" not in page_text(server, other)


def test_an_incident_in_doubt_does_not_claim_its_lost_steps(server: Running) -> None:
    job = store_succeeded_job(server, ("WorkSkipped", WARNING, 2), ("SnapshotsDegraded", "little memory", 1)).id
    right, doubtful = Client().incidents(job)
    assert (right["warnings"], [warning["reason"] for warning in doubtful["warnings"]]) == ([], ["WorkSkipped"])
    assert doubtful["message"] == f"{right['message']} The resume may be wrong: see WorkSkipped."
    _, first, second, *_, last = keepstep("incidents", job).stdout.splitlines()
    assert (" 3 " in first, " unknown " in second, last) == (True, True, f"WorkSkipped: {WARNING}")
    assert "lost 3 steps" in page_text(server, f"{job}/incidents/1/1")
    assert not missing_parts(
        page_text(server, f"{job}/incidents/2/2"), "back after 36 s, but the resume may be wrong.", "A restart loses <ema>"
    )
    assert page_text(server, f"{job}/incidents").count("The resume may be wrong: WorkSkipped unknown") == 1


def test_a_differing_resume_puts_the_incident_before_it_in_doubt(server: Running) -> None:
    job = store_succeeded_job(server, ("ResumeDiffers", "Step 9 differs. Pass the state", 2), ("ResumeDiffers", "Step 70 differs", 5)).id
    verdict = {"verification": Verification.DIFFERS, "verification_detail": "other words than the warning"}
    with write_transaction(server.control.store._engine) as connection:
        connection.execute(update(INCIDENTS).filter_by(job_id=job, generation=1).values(verdict))
    assert [incident["warnings"] for incident in Client().incidents(job)] == [Client().get(job)["warnings"][:1], []]


def test_an_incident_with_a_matching_step_names_a_warning_about_state_without_doubt(server: Running) -> None:
    job = store_succeeded_job(server, ("StateNotSaved", WARNING, 0)).id
    with write_transaction(server.control.store._engine) as connection:
        connection.execute(update(INCIDENTS).filter_by(job_id=job, generation=1).values(verification=Verification.EXACT))
        connection.execute(update(INCIDENTS).filter_by(job_id=job, generation=2).values(verification=Verification.UNVERIFIED))
    matched, unchecked = Client().incidents(job)
    assert matched["warnings"] == []
    assert matched["message"].endswith("KeepStep has warned about state that the checked step did not use: see StateNotSaved.")
    assert not missing_parts(page_text(server, f"{job}/incidents/1/1"), "lost 3 steps", "see StateNotSaved")
    assert unchecked["message"].endswith("The resume may be wrong: see StateNotSaved.")
