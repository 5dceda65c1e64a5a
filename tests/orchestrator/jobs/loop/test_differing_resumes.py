"""``restart.verification: pause``, from a group's report through the store to `keepstep resume`."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from keepstep.protocol.verification import Verification
from orchestrator.database.tables import OUTBOX
from orchestrator.jobs.model.entities import GroupView
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.control_plane import SimulatedPlane
from workers.contract.messages import GroupEvent, ResumeResult


@pytest.mark.slow
def test_a_job_pauses_once_for_each_resume_that_its_user_did_not_ask_for(sqlite_store: SqlStore, tmp_path: Path) -> None:
    control_plane = SimulatedPlane(sqlite_store, tmp_path)
    job_id = control_plane.submit(command=["train", "100000"], restart={"verification": "pause"}).id
    simulated_view = control_plane.cluster._view

    def differ(restarts: int) -> JobState:
        attempt = sqlite_store.attempt(job_id, control_plane.service.job(job_id).attempt)
        resumes = (ResumeResult(attempt.first_generation + restarts, Verification.DIFFERS),)
        events = (GroupEvent(attempt.events_seen + 1, control_plane.clock.at, "ResumeDiffers", "optimizer differs"),)

        def view(*arguments: Any) -> GroupView:
            seen = simulated_view(*arguments)
            return replace(seen, report=seen.report and replace(seen.report, resumes=resumes, events=events))

        control_plane.cluster._view = view
        control_plane.run_passes(15)
        control_plane.cluster._view = simulated_view
        return control_plane.service.job(job_id).state

    control_plane.run_passes(15)
    assert differ(restarts=1) is JobState.SUSPENDED
    assert "a repeated step had another result" in control_plane.service.job(job_id).message
    (notification,) = sqlite_store._rows(select(OUTBOX).filter_by(event="ResumeDiffers"))
    assert 'may be wrong: "optimizer differs"' in notification.text
    control_plane.service.resume(job_id)
    control_plane.run_passes(15)
    assert [differ(restarts=0), differ(restarts=1)] == [JobState.RUNNING, JobState.SUSPENDED]
    control_plane.loop.stop()
