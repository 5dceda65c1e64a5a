"""Confirmation pages say what you would lose, and only their POST has an effect."""

import re

import pytest

from api.pages.views import job_forms
from keepstep.schemas.jobs import FAULTS
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.api.awkward_texts import HOSTILE
from tests.api.conftest import NoCluster, Running
from tests.api.pages.conftest import Visitor
from tests.api.server_state import change_job


@pytest.mark.parametrize(
    ("state", "stop", "actions"),
    [
        (JobState.PENDING, None, "suspend cancel"),
        (JobState.RUNNING, None, "drill suspend cancel"),
        (JobState.RUNNING, Stop(StopCause.SUSPEND), "resume cancel"),
        (JobState.RUNNING, Stop(StopCause.CANCEL), ""),
        (JobState.FAILED, None, "retry delete"),
    ],
)
def test_a_job_offers_what_its_state_permits(state: JobState, stop: Stop | None, actions: str) -> None:
    spec = JobSpec(name="a", framework="plain", command=("true",))
    assert job_forms.list_job_actions(Job("job-a", "a", spec, state, "", "", 0.0, stop=stop)) == actions.split()


def test_every_fault_has_a_description() -> None:
    assert tuple(job_forms.FAULTS) == FAULTS


def test_confirmations_say_what_is_lost(server: Running, visitor: Visitor) -> None:
    job = server.submit(name=HOSTILE)["id"]
    for facts, action, words in [
        ({}, "cancel", "only its place in the queue"),
        ({}, "delete", "You cannot delete"),
        ({"state": JobState.STARTING}, "cancel", "that your script has not saved"),
        ({"state": JobState.RUNNING, "step": 1803}, "cancel", "all its work: 1,803 steps"),
        ({"checkpoint_step": 1000}, "cancel", "803 steps since the checkpoint of step 1,000"),
        ({}, "suspend", "the steps after that snapshot"),
        ({}, "drill", "a real fault"),
        ({"state": JobState.FAILED}, "delete", "all its checkpoints, up to step 1,000"),
    ]:
        change_job(server, job, **facts)
        text = visitor.get(f"/jobs/{job}/{action}").text
        assert words in text
        assert "<img" not in text
    assert server.control.services.jobs.job(job).stop is None


@pytest.mark.slow
def test_actions_act_only_with_the_csrf_value(server: Running, visitor: Visitor) -> None:
    job = server.submit()["id"]
    assert visitor.submit(f"/jobs/{job}/delete").status_code == 409
    assert visitor.submit(f"/jobs/{job}/drill", fault="kill", rank="0").status_code == 409
    assert visitor.submit(f"/jobs/{job}/drill", fault="kill", rank="first").status_code == 422
    for action, state in [("suspend", "SUSPENDED"), ("resume", "PENDING"), ("cancel", "CANCELLED")]:
        assert visitor.post(f"/jobs/{job}/{action}").status_code == 403
        assert visitor.submit(f"/jobs/{job}/{action}").headers["location"] == f"/jobs/{job}"
        server.control.reconciler.once()
        assert server.control.services.jobs.job(job).state == state
    assert visitor.submit(f"/jobs/{job}/delete").status_code == 303
    assert server.control.store.job(job) is None


@pytest.mark.parametrize("fields", [{}, {"force": "on"}])
def test_a_cancel_can_be_forced(server: Running, visitor: Visitor, fields: dict[str, str]) -> None:
    job = server.submit()["id"]
    visitor.submit(f"/jobs/{job}/cancel", **fields)
    assert server.control.services.jobs.job(job).stop.saves is not bool(fields)


def test_a_double_click_injects_one_fault(server: Running, visitor: Visitor, cluster: NoCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    job, faults = server.submit()["id"], []
    monkeypatch.setattr(cluster, "drill", lambda *fault: faults.append(fault) or "done")
    change_job(server, job, state=JobState.RUNNING)
    for count in (1, 2):
        form = dict(re.findall(r'name="(csrf|key)" value="(.*?)"', visitor.get(f"/jobs/{job}/drill").text), fault="kill")
        assert [visitor.post(f"/jobs/{job}/drill", data=form).status_code for _ in range(2)] == [303, 409]
        assert len(faults) == count
